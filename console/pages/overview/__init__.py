"""A cluster's health at a glance."""
