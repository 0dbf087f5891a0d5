"""Continuous backups of Keydeck and etcd, and restores to any time or revision. It is a client:
kvctl, kvutl, the console and the operator use it, and a member doesn't.

    target = open_target("s3://bucket/prefix")     # or a directory
    save_snapshot(client, target)                  # once
    init_backup(target)                            # or prepare a new continuous backup,
    Runner(Source(client), target).start()         # and run it until `stop`

    catalog = read_catalog(target)                 # periods, snapshots, lag_seconds(now)
    coverage_of(catalog)                           # what can be restored, and what is lost
    moment = catalog.find(time=unix_time)          # or revision=…, or the newest; see `of_timeline`
    read_keys(moment, prefix_range(b"app/"))
    write_snapshot(moment, file)                   # for kvutl or etcdutl
    verify(moment)
    ChangeLog(catalog.of_timeline(1).periods)      # who changed which key, and when
    apply_retention(target, Retention(snapshots=7), now)

A `Runner` copies a cluster's changes to a `Target`, which is a directory or an S3 bucket. These
terms describe what a target holds:

- A *series* is what a runner records without a break. It ends when the runner stops, can't reach
  the cluster for ten seconds, or sees the revision or the clock jump. It begins with a snapshot,
  or continues another series, its *parent*.
- The *head* of a series is a small object that says how far the series is complete.
- A *period* is a snapshot and the series that continue it without a missing revision.
- A *gap* is a time that can't be restored, because the cluster changed while no series recorded it.
- A *loss* is a note that a check (`checks.py`) has found an object damaged or missing.
- An *extent* is a part of a period that is either restorable or lost.
- The *index* lists the keys, times and authors of a series' changes. A restore doesn't need it.
- A *timeline* is all periods of one history of the data. Another one begins if the cluster may have
  lost data; `lineage.py` decides that. Two timelines can have the same revision numbers, so a
  person must choose which one to restore.

Every restore and every check chooses its state, a `Moment`, with `Catalog.find`.
`Catalog.candidates` lists the timelines between which a person must choose; alerts use that list.

Times are Unix seconds. Errors are `BackupError`s with one sentence for the user; `CallFailed` comes
from the cluster. `format.py` describes the stored objects, and docs/guides/continuous-backup.md
the limits of a restore.

One event loop owns a runner's state. Calls to the cluster and to the target run in threads and
return values. There are no locks: a runner waits while another runner is writing, and ends its
series if it finds a newer series. If a missing object prevents restoring a timeline's latest
changes, retention keeps the whole timeline.
"""

from kvserver.backup.catalog import Catalog, Moment, Period, SeveralTimelines, read_catalog
from kvserver.backup.change_log import FIRST_WRITE_REVISION, ChangeLog, Position, Times
from kvserver.backup.checks import Checker, losses_around, note_losses
from kvserver.backup.coverage import Coverage, Extent, coverage_of
from kvserver.backup.errors import (
    Damaged,
    ForeignBackup,
    NotInitialized,
    NotRestorable,
    TargetError,
)
from kvserver.backup.format import (
    Loss,
    StoredSnapshot,
    time_text,
    timeline_of_file,
    times_in,
)
from kvserver.backup.index import CREATE, DELETE, Entry
from kvserver.backup.initialization import init_backup, is_initialized
from kvserver.backup.policy import Policy
from kvserver.backup.restore import Restored, iterate_keys, read_keys, snapshot_file, write_snapshot
from kvserver.backup.retention import Retention, apply_retention, check_deletable, delete_timeline
from kvserver.backup.runner import Runner
from kvserver.backup.single import save_snapshot, store_snapshot
from kvserver.backup.source import Source
from kvserver.backup.target import Target, open_target
from kvserver.backup.timelines import Timeline, describe_timeline
from kvserver.backup.verification import (
    check_newest_snapshots,
    find_problems,
    listed_problems,
    verify,
)

__all__ = [
    "CREATE",
    "DELETE",
    "FIRST_WRITE_REVISION",
    "Catalog",
    "ChangeLog",
    "Checker",
    "Coverage",
    "Damaged",
    "Entry",
    "Extent",
    "ForeignBackup",
    "Loss",
    "Moment",
    "NotInitialized",
    "NotRestorable",
    "Period",
    "Policy",
    "Position",
    "Restored",
    "Retention",
    "Runner",
    "SeveralTimelines",
    "Source",
    "StoredSnapshot",
    "Target",
    "TargetError",
    "Timeline",
    "Times",
    "apply_retention",
    "check_deletable",
    "check_newest_snapshots",
    "coverage_of",
    "delete_timeline",
    "describe_timeline",
    "find_problems",
    "init_backup",
    "is_initialized",
    "iterate_keys",
    "listed_problems",
    "losses_around",
    "note_losses",
    "open_target",
    "read_catalog",
    "read_keys",
    "save_snapshot",
    "snapshot_file",
    "store_snapshot",
    "time_text",
    "timeline_of_file",
    "times_in",
    "verify",
    "write_snapshot",
]
