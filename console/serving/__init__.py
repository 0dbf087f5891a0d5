"""Implements `manage.py serve`, which sets up a data directory and runs the members and the console
as child processes."""
