"""Finds, builds and runs the programs that tests need."""
