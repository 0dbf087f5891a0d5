"""The overview of a cluster's health."""
