"""Snapshot files: they mark which part of the log is no longer needed (spec/storage.md §3).

A snapshot has raft's metadata and the membership as JSON, but no keys. Its file,
`<term %016x>-<index %016x>.snap`, is a protobuf message {1: crc, 2: data}. `data` is an encoded
raftpb.Snapshot, and `crc` is its CRC-32C.

A `.snap` file is always complete, because it is written as `tmp-<name>`, synced and then renamed.
A file that can't be decoded is renamed to `*.broken`.

Each snapshot also has a record in the WAL. A member starts from the newest such record whose index
is committed. Keydeck can start without that record's `.snap` file, but etcd up to 3.6 needs the
file.

`<index %016x>.snap.db` is a database received from the leader that hasn't been installed.
"""
