"""Snapshot files: they mark which part of the log is no longer needed (spec/storage.md §3).

`<term %016x>-<index %016x>.snap` contains protobuf {1: crc, 2: data}; crc is the CRC-32C of data, a
marshalled raftpb.Snapshot. It has raft's metadata and the membership as JSON, but no keys.

A file is written as `tmp-<name>`, synced and renamed, and its directory synced, so a `.snap` file
is complete. If it can't be decoded, it is renamed to `.broken`. A member starts from the log's
newest snapshot record with a committed index. Keydeck can start without that record's `.snap` file,
but etcd up to 3.6 needs the file.

`<index %016x>.snap.db` is a database received from the leader that hasn't been installed.
"""
