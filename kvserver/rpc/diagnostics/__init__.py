"""Observes requests: their durations, the busiest keys, slow-request logs and traces."""
