"""Shows what a page does as commands and code."""
