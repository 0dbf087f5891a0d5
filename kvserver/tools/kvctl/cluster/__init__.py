"""The commands that inspect and maintain a cluster and its members."""
