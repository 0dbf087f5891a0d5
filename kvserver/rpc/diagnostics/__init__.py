"""Collects metrics, logs and traces about client requests, and finds the busiest keys."""
