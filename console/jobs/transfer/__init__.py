"""Changes many keys at once: import, copy, move, delete and restore.

1. `comparisons.py` computes the necessary writes, and they are stored as a plan (`plan.py`).
2. A preview page lists the writes, and the user selects those to apply.
3. `write_job.py` sends the selected writes, and records in the plan which were sent and confirmed.
4. Undo and Resume compare this record with the current keys. The result is a new plan."""
