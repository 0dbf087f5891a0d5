"""All limits of the server, each with its reason. Assertions at the end check how they relate.

Names end with the unit, and with `MAX` or `MIN`. If a flag sets a value, its default is here
(spec/config.md §2); the others are fixed.
"""

from __future__ import annotations

from typing import Final

# Requests (spec/kv.md §12, spec/wire-api.md §3.2)
REQUEST_BYTES_MAX: Final = 1_572_864
"""A proposal's serialised size; `--max-request-bytes`."""
GRPC_OVERHEAD_BYTES: Final = 524_288
"""The size of a gRPC message around a request; the receive limit is the sum of both."""
TXN_OPS_MAX: Final = 128
SHUTDOWN_GRACE_SECONDS_MIN: Final = 0.1
"""Time for open requests when a member stops, even if the leadership transfer took the whole grace
period."""
REQUEST_TIMEOUT_BASE_SECONDS: Final = 5.0
"""Plus two election timeouts (spec/kv.md E1)."""
UNAPPLIED_ENTRIES_MAX: Final = 5000
"""Committed entries that may wait for apply before proposals are refused (spec/kv.md L3)."""

# Backend
QUOTA_BYTES_DEFAULT: Final = 2 * 1024**3
QUOTA_BYTES_WARN: Final = 8 * 1024**3
BACKEND_HEADROOM_BYTES: Final = 1024**3
"""Address space beyond twice the quota: a full map would be fatal, address space is free."""
BACKEND_MAP_BYTES_MIN: Final = 16 * 1024**3
PUT_COST_BYTES: Final = 256
LEASE_COST_BYTES: Final = 64
FLUSH_INTERVAL_SECONDS: Final = 0.1
FLUSH_RECORDS_MAX: Final = 10_000
FLUSH_BYTES_MAX: Final = 16 * 1024 * 1024
"""A flush starts early when the changed records have this size."""
UNFLUSHED_BYTES_MAX: Final = 256 * 1024 * 1024
"""Applied bytes that LMDB does not have yet; beyond it new proposals wait (a slow disk, or a
defragmentation under heavy load, must not grow memory without bound)."""
FLUSH_SLICE_RECORDS: Final = 1000
"""Records the flush thread writes per pause of the event loop (about 0.3 ms)."""
FLUSH_SLICE_REMOVALS: Final = 200
"""The same for compacted records: each may copy a page that nothing else touches (5 us)."""
FLUSH_SLICE_TOMBSTONES: Final = 250
"""The same for the tombstones of a long deletion, which are encoded during the slice."""
FLUSH_SLICE_BYTES: Final = 1024 * 1024
"""The same for large values: a slice ends with the record that reaches this."""
LOOP_PAUSE_SECONDS_MAX: Final = 0.01
"""Maximum time for which the event loop pauses for the flush thread."""
COMPACTION_FLUSH_BYTES: Final = 1024 * 1024
"""A compaction waits for a flush when it has changed pages of this size, so that the WAL's syncs
don't wait for a large commit."""
COMPACTION_BATCH_REVISIONS: Final = 1000

# Loop
GIL_SWITCH_SECONDS: Final = 0.0005
"""A busy event loop gives the GIL to the WAL's thread after this time. A write needs it several
times, and Python's default is ten times as long."""
GIL_YIELD_SECONDS: Final = 0.0001
"""How long an overloaded loop pauses for the WAL's thread: a little more than a thread needs to
wake up."""

# Leases (spec/lease.md)
LEASE_TTL_SECONDS_MAX: Final = 9_000_000_000
CHECKPOINTS_PER_ENTRY_MAX: Final = 1000
LEASE_REVOKES_PER_ROUND_MAX: Final = 500
LEASE_EXPIRY_INTERVAL_SECONDS: Final = 0.5
LEASE_REVOKES_IN_FLIGHT_MAX: Final = 16

# Watches (spec/watch.md)
WATCH_QUEUE_RESPONSES_MAX: Final = 128
WATCH_CATCH_UP_REVISIONS_MAX: Final = 1000
WATCH_PROGRESS_INTERVAL_SECONDS: Final = 600.0
WATCH_PROGRESS_INTERVAL_SECONDS_MIN: Final = 0.1

MISSED_TICKS_MAX: Final = 3
"""A leader that was paused for longer confirms its leadership before it renews a lease
(spec/lease.md K7)."""

# Auth (spec/auth.md)
HASHES_PENDING_MAX: Final = 256
"""Passwords that may wait for bcrypt; one takes a tenth of a second of a core."""
HASH_THREADS: Final = 2
JWT_CHECKED_MAX: Final = 4096
"""Number of token signatures that are remembered as valid. Beyond it, all are verified again."""

# Raft (spec/raft.md §1)
HEARTBEAT_SECONDS: Final = 0.1
ELECTION_SECONDS: Final = 1.0
APPEND_BYTES_MAX: Final = 1024 * 1024
INFLIGHT_APPENDS_MAX: Final = 512
APPLY_BYTES_MAX: Final = 1024 * 1024
SNAPSHOT_ENTRIES: Final = 10_000
SNAPSHOT_CATCH_UP_ENTRIES: Final = 5000

# Between members (spec/peer.md §3)
PEER_FRAME_BYTES_MAX: Final = 512 * 1024 * 1024
"""One message on a stream, as etcd bounds it."""
PEER_STREAM_MESSAGES_MAX: Final = 4096
"""Messages that wait for one stream; more are dropped and reported to raft."""
PEER_STREAM_BYTES_MAX: Final = 32 * 1024 * 1024
"""The same in bytes. Without it, a member that doesn't read could be sent sixteen times as much
before its connection counts as broken."""
COMMIT_DELAY_SECONDS: Final = 0.002
"""Delay of a message that only contains the commit index, so that entries can be sent with it."""
COMMIT_EAGER_SECONDS: Final = 1.0
"""It does not wait for a member that has passed on a write or a read of its clients since."""
PEER_PIPELINE_MESSAGES_MAX: Final = 64
PEER_PIPELINE_WORKERS: Final = 4
PEER_IO_SECONDS_MIN: Final = 5.0
"""`--raft-read-timeout` and `--raft-write-timeout` are raised to this value if they are lower."""
PEER_HEARTBEAT_SECONDS: Final = PEER_IO_SECONDS_MIN / 3
PEER_DIAL_SECONDS_BASE: Final = 1.0
"""For a connection to another member; plus the election timeout, which grows with the distance."""
PEER_REDIAL_SECONDS: Final = 0.1
PEER_STABLE_SECONDS: Final = 5.0
"""A link must have been up this long to count in strict reconfiguration checks."""
PEER_FOREIGN_PROPOSALS_MAX: Final = 4096
"""Forwarded proposals held while no leader is known."""
READ_RETRY_SECONDS: Final = 0.5
JOIN_SECONDS_MAX: Final = 10.0
PRESENCE_SECONDS_MAX: Final = 1.0
VERSION_POLL_SECONDS: Final = 4.0
LEADER_ASK_SECONDS: Final = 0.05
"""Between two attempts to ask the leader something by HTTP."""
PROMOTE_ANSWER_SECONDS: Final = 7.0
SNAPSHOT_ENVELOPE_BYTES_MAX: Final = 64 * 1024 * 1024
PEER_SNAPSHOTS_MAX: Final = 16
"""Whole databases on their way to members that lag."""
SNAPSHOT_RESPONSE_SECONDS: Final = 300.0
"""After the last byte of a database: the other side makes a backend of it before it answers."""
SNAPSHOT_STALL_SECONDS: Final = 30.0
"""A database transfer without progress for this long is ended. A network that drops packets would
otherwise block the sender for 15 minutes. The same applies to the receiver, which accepts one
database at a time."""
SNAPSHOT_LOG_HOLD_SECONDS: Final = 30.0
"""The log is not compacted for so long after a database was sent: its receiver goes on from it."""
PEER_IDLE_SECONDS_MAX: Final = 4.0
PEER_IDLE_PER_URL_MAX: Final = 8
"""Idle connections for short questions to other members, such as renewals of leases."""
PEER_PROBE_SECONDS: Final = 4.0
PEER_PROBE_REPORT_SECONDS: Final = 30.0
CLOCK_DRIFT_SECONDS_WARN: Final = 1.0
PEER_HASH_SECONDS: Final = 60.0
"""For another member's HashKV, which walks over its whole database in slices."""
LOG_HELD_BYTES_MAX: Final = 256 * 1024 * 1024
LOG_HELD_ENTRIES_MAX: Final = 200_000
"""Beyond either limit the log is compacted although a receiver still needs it: the receiver has to
start again, but the leader's memory stays bounded."""
PEER_APPLIED_WAIT_SECONDS: Final = 1.0
"""How long a lease request of another member waits until this member has applied what is
committed."""
REMOVED_STOP_SECONDS: Final = 1.0
"""A removed member stops this long after it has applied its removal."""

# WAL and snapshots (spec/storage.md §2-§3)
WAL_SEGMENT_BYTES: Final = 64_000_000
WAL_PAGE_BYTES: Final = 4096
SECTOR_BYTES: Final = 512
WAL_UNSYNCED_BYTES_MAX: Final = 65_536
"""Bytes written without a sync that the next sync writes again; beyond it the file is synced."""
WAL_FILES_MAX: Final = 5
SNAPSHOT_FILES_MAX: Final = 5
PURGE_INTERVAL_SECONDS: Final = 30.0

# Backups (spec/maintenance.md §6)
SNAPSHOT_CHUNK_BYTES: Final = 32_768
SNAPSHOT_READ_BYTES: Final = 1024 * 1024
"""Pages handed to the thread that writes them, and read back at a time."""
SNAPSHOT_STREAMS_MAX: Final = 4
"""Backups at a time: each has the whole database on disk a second time."""
SNAPSHOT_DISK_RESERVE_BYTES: Final = 32 * 1024 * 1024
"""Space that a backup leaves free on the disk, because the log needs it."""
IMAGE_PAGE_RUN_BYTES_MAX: Final = 1024**3
"""Size limit of one page with its overflow pages when an image is read. It is far above any value,
and bounds the memory for a damaged file."""

# Requests (wire/decoding.py)
TXN_DEPTH_MAX: Final = 200
"""Levels of a client's transaction, however high `--max-txn-ops` is; its default allows 129.
Entries of other members have no such limit."""
UNUSUAL_REQUEST_FIELDS_MAX: Final = 65_536
"""Fields of a request that is read in Python, one at a time: a very deep or malformed one."""

# Auth
AUTH_NAME_BYTES_MAX: Final = 32_768
"""Length of the name of a user or a role: the longest key of bbolt. etcd panics at a longer one,
and no backup could contain it."""

# Profiles (http/pprof.py)
PROFILE_SAMPLES_PER_SECOND: Final = 100
PROFILE_SECONDS_DEFAULT: Final = 30
PROFILE_SECONDS_MAX: Final = 60
PROFILE_DEPTH_MAX: Final = 128
PROFILE_STACKS_MAX: Final = 20_000
"""Different stacks of one profile; what comes later is charged to its outermost function."""
PROFILE_TASKS_MAX: Final = 1000
"""Tasks that are listed; each connection may have one."""

assert TXN_OPS_MAX > 0
assert LEASE_COST_BYTES < PUT_COST_BYTES < REQUEST_BYTES_MAX
assert HEARTBEAT_SECONDS * 5 <= ELECTION_SECONDS
assert FLUSH_SLICE_RECORDS <= FLUSH_RECORDS_MAX
assert REQUEST_BYTES_MAX < FLUSH_BYTES_MAX < UNFLUSHED_BYTES_MAX
assert WATCH_PROGRESS_INTERVAL_SECONDS >= WATCH_PROGRESS_INTERVAL_SECONDS_MIN
assert SNAPSHOT_CATCH_UP_ENTRIES < SNAPSHOT_ENTRIES
assert WAL_UNSYNCED_BYTES_MAX < WAL_SEGMENT_BYTES
assert APPEND_BYTES_MAX + REQUEST_BYTES_MAX < PEER_STREAM_BYTES_MAX
assert WAL_PAGE_BYTES % SECTOR_BYTES == 0
assert REQUEST_BYTES_MAX < IMAGE_PAGE_RUN_BYTES_MAX
assert SNAPSHOT_READ_BYTES % SNAPSHOT_CHUNK_BYTES == 0
