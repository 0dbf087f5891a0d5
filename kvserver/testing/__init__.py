"""Keydeck members as child processes, for the tests of any project."""
