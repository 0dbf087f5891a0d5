"""Series and geometry of the health charts."""
