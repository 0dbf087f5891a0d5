"""Members, membership changes, clients and recovery."""
