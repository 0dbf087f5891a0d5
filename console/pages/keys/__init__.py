"""The key browser and editor."""
