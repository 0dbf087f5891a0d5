"""Finds out whether a cluster is healthy, and which changes of its members are safe.

`observer.py` polls the members and returns the data types of `facts.py`. `diagnosis.py` turns those
facts into findings. `doctor_checks.py` adds the checks that take too long for a poll.
"""
