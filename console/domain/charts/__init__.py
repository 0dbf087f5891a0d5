"""Computes the data series and the SVG geometry of the charts of a cluster's health."""
