"""Plans for changes to many keys, and the jobs that compute and write them.

A comparison (`comparisons.py`) fills a plan (`plan.py`), and the preview stores the selection in
it. `write_job.py` marks each selected row before and after writing it. Undo and Resume compare
these marks with the cluster's current keys. The result is a new plan, which has its own preview.
"""
