"""The page with charts of a cluster's health over time."""
