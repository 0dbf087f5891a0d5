"""Summarizes a cluster's health, and chooses a connection's endpoints."""
