"""Reads the past changes of keys, and their times and authors."""
