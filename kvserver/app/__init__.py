"""Builds and runs one member: configuration, storage, member loop, services and listeners.

`convert.py` converts etcd's data directory, and `repair.py` replaces damaged files. During a
repair, `http/repair_app.py` responds on the client and metrics ports.

A member with committed entries that the leader lacks writes the file `member/diverged`. The file
keeps the member stopped, so that no snapshot replaces those entries.
"""
