"""A real API server, a real node, and the container image."""
