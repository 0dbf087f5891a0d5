"""The guides that are installed with Keydeck, as pages of the console."""
