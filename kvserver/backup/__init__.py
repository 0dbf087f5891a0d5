"""Continuous backups of Keydeck and etcd, and restores to any time or revision. It is a client:
kvctl, kvutl, the console and the operator use it, and a member doesn't.

    target = open_target("s3://bucket/prefix")     # or a directory
    save_snapshot(client, target)                  # once
    Runner(client, target, Policy()).start()       # or continuously, until `stop`

    catalog = read_catalog(target)                 # periods, snapshots, lag_seconds(now)
    moment = catalog.find(time=unix_time)          # or revision=…, or the newest
    read_keys(moment, prefix_range(b"app/"))
    write_snapshot(moment, file)                   # for kvutl or etcdutl
    verify(moment)
    apply_retention(target, Retention(snapshots=7), now)

Times are Unix seconds. Errors are `BackupError`s with one sentence for the user; `CallFailed` comes
from the cluster, and `OSError` from temporary files. `format.py` describes the stored objects, and
docs/guides/continuous-backup.md what is guaranteed.
"""

from kvserver.backup.catalog import CLOCK_SKEW_SECONDS_MAX, Catalog, Moment, Period, read_catalog
from kvserver.backup.errors import Damaged, ForeignBackup, NotRestorable, TargetError
from kvserver.backup.format import StoredSnapshot, time_text
from kvserver.backup.restore import read_keys, snapshot_file, write_snapshot
from kvserver.backup.retention import Retention, apply_retention
from kvserver.backup.runner import Policy, Runner
from kvserver.backup.source import save_snapshot, store_snapshot
from kvserver.backup.target import Target, open_target
from kvserver.backup.verification import find_problems, verify

__all__ = [
    "CLOCK_SKEW_SECONDS_MAX",
    "Catalog",
    "Damaged",
    "ForeignBackup",
    "Moment",
    "NotRestorable",
    "Period",
    "Policy",
    "Retention",
    "Runner",
    "StoredSnapshot",
    "Target",
    "TargetError",
    "apply_retention",
    "find_problems",
    "open_target",
    "read_catalog",
    "read_keys",
    "save_snapshot",
    "snapshot_file",
    "store_snapshot",
    "time_text",
    "verify",
    "write_snapshot",
]
