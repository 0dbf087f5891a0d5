"""Reads and writes the objects that a Kubernetes apiserver stores."""
