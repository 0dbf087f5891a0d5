"""Summarizes a cluster's health, and tracks the steps of replacing a member."""
