"""Where notifications about problems are sent."""
