"""Background work that keeps the store healthy.

- Compaction: `auto_compaction.py` decides when, and `compaction_runner.py` removes the records.
- Space: `space_policy.py` decides what to do; `auto_defrag.py` and `quota_alarm.py` do it.
- Damage: `scrubber.py` rereads all rows, and `corruption.py` compares the members' hashes.
- Leases: `lease_revoker.py` revokes expired leases."""
