"""A member's database: key revisions, leases, users and members (spec/storage.md §4).

Changes are buffered in memory, so that the event loop never waits for a disk write. A read looks in
three places, newest first:

1. the *active* write buffer, which is filled while entries are applied;
2. the previous buffer, while the flush thread is writing it;
3. the LMDB file.

The main modules are:

    api.py           the interface: `Backend`, its jobs and values
    lmdb.py          `LmdbBackend`; environment.py opens its file, and file_lock.py locks it
    tables.py        the tables of the file
    write_buffer.py  changes since the last flush
    flush.py         writes one buffer in one transaction; a restore uses background_flusher.py
    defragment.py    copies the file while requests continue, then replaces it
    snapshot.py      a read-only view of one moment
    checksums.py     the checksum of each row, and the totals of each table
    check.py         checks the whole file at the start; pages.py reads it without LMDB
    scrub.py         checks all rows while the member runs
    intact_rows.py   reads the undamaged rows of a damaged file

The most important invariant: `consistent_index` and the changes of all entries up to it are written
in one transaction. After a crash, the member applies the log from that index on. If the index were
behind the data, a put would be applied twice; if it were ahead, a put would be lost. Either way,
this member's revisions would differ from the others' (spec/storage.md §4.2, §7.6).
"""
