"""Snapshots: save, download, upload, browse, restore keys."""
