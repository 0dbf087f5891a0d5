"""Runs the robustness suite of etcd, unchanged, against Keydeck: `make robustness`."""
