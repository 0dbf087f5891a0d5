"""The page with charts of a cluster's health over time.

The views return series and events as JSON, which uPlot draws. Zooming requests the shorter period.
"""
