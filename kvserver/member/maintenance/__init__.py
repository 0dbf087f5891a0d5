"""Work that keeps the store healthy: compaction and corruption checks.

`scrubber.py` rereads all rows to find damage. `space_policy.py` decides when to defragment and when
to clear the NOSPACE alarm. A compaction regularly waits for a flush, so that the WAL's syncs aren't
delayed by one large commit.
"""
