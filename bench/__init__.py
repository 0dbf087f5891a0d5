"""Benchmark that compares Keydeck with etcd: one command, one table.

`python -m bench` starts a real etcd and Keydeck with the same settings and new data directories on
the same disk, runs the same load on both in alternating order, and prints ratios. It asserts
nothing; docs/explanations/performance.md has results.
"""
