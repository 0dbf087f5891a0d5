"""Reads and writes bbolt databases: etcd's snapshots and data directories (spec/bbolt.md).

A snapshot is a bbolt database (an *image*) followed by its SHA-256. Keydeck's own database is LMDB.

    format.py       pages, meta pages and elements
    writer.py       writes an image from ascending pairs, in one pass and constant memory
    reader.py       reads an image and checks everything
    tables.py       the buckets of an image, from a snapshot of the backend
    spool.py        writes an image to a temporary file, in short steps
    digest.py       the SHA-256 after an image
    backup_file.py  opens a snapshot or a member's database, also one in LMDB
    status.py       hash, revision, number of records and size of an image
    importer.py     copies an image's records into a backend
    restore.py      turns a snapshot into the data directory of a new member

The writer must follow two rules, although reading works without them:

- Every branch page has at least two children.
- The keys of a branch page equal the first keys of its children.

etcd starts on an image that breaks these rules. But it crashes later, when a deletion makes it
rebalance such a page (spec/bbolt.md F14).
"""
