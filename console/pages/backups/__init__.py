"""The pages that save, download, upload and browse snapshots, and restore keys from them."""
