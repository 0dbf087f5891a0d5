"""Computes the data series of the charts of a cluster's health."""
