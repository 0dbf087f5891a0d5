"""Builds and runs one member: configuration, storage, member loop, services and listeners.

`convert.py` converts etcd's data directory, and `recovery/` replaces damaged files. During a
repair, `http/repair_app.py` responds on the client and metrics ports.

If a member has committed entries that the leader lacks, it writes the file `member/diverged` and
stops. It refuses to start while that file exists, so that no snapshot replaces those entries.
"""
