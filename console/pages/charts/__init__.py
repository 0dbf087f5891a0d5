"""The page with charts of a cluster's health over time.

The views put the measurements and events into the page as JSON, and the uPlot library draws them.
When the user zooms in, the browser requests the data of the selected period."""
