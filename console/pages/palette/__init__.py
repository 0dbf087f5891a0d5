"""The command palette: a search box for jumping to pages, clusters and keys."""
