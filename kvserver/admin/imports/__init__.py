"""Reads files of keys, and decides what an import of them writes and deletes.

`plan.py` is the entry point for kvctl and the console. `key_files.py` reads a file, and `naming.py`
turns its names into keys. `pruning.py`, `neighbours.py` and `split_check.py` have the guards.
"""
