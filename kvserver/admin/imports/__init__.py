"""Reads files of keys, and decides what an import of them writes and deletes.

`plan.py` is the entry point for kvctl and the console. `key_files.py` reads a file, and `naming.py`
turns its names into keys. The other modules have the guards.
"""
