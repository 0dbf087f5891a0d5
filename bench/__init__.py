"""Benchmarks that compare Keydeck with a real etcd. docs/explanations/performance.md has results.

`python -m bench` prints the main tables. The other programs cover what etcd's `benchmark` can't do.
"""
