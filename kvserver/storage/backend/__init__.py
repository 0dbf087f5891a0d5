"""Everything a member keeps on disk except its write-ahead log (spec/storage.md §4).

State has three layers, newest first: the *active* write buffer (a dict, filled while entries are
applied), the buffer *being flushed* (frozen, written by the flush thread) and LMDB. Reads look in
that order, so the event loop never waits for a disk.

    api.py           the interface: `Backend`, its jobs and values
    lmdb.py          `LmdbBackend`; environment.py opens its file, and file_lock.py locks it
    tables.py        the tables of the file
    write_buffer.py  changes since the last flush
    flush.py         writes one buffer in one transaction
    defragment.py    copies the file while requests continue, then replaces it
    snapshot.py      a read-only view of one moment
    checksums.py     the checksum of each row, and the totals of each table
    check.py         checks the whole file at the start; pages.py reads it without LMDB
    scrub.py         checks all rows while the member runs

The most important invariant: `consistent_index` and the changes of all entries up to it are written
atomically (spec/storage.md §4.2, §7.6). After a crash, the log continues from there.
"""
