"""Leases and locks."""
