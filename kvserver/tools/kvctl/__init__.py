"""The command-line client: every command of etcdctl, and more (spec/tools.md §2).

Imports take most of a command's time, so only the module of the chosen command is imported
(`SECTIONS` in `main.py`).
"""
