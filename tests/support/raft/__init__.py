"""Clusters of raft nodes without the rest of a member."""
