"""Browsing, searching and editing keys."""
