"""Polls clusters, records their health over time, and reads those records."""
