"""Sends requests as clients do, and classifies the results."""
