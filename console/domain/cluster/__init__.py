"""Summarizes a cluster's health and predicts the effects of membership changes."""
