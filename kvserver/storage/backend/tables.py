"""The tables of the backend file, named as etcd names its buckets (spec/storage.md §4.1)."""

from __future__ import annotations

from typing import Final

KEY: Final = "key"
"""The table of MVCC records. It maps a revision key to an encoded mvccpb.KeyValue. A revision key
consists of the main revision (8 bytes), `_`, the sub revision (8 bytes), and a final `t` if the
record is a tombstone."""
META: Final = "meta"
LEASE: Final = "lease"
ALARM: Final = "alarm"
AUTH: Final = "auth"
AUTH_USERS: Final = "authUsers"
AUTH_ROLES: Final = "authRoles"
MEMBERS: Final = "members"
MEMBERS_REMOVED: Final = "members_removed"
CLUSTER: Final = "cluster"

SMALL_TABLES: Final = (
    META,
    LEASE,
    ALARM,
    AUTH,
    AUTH_USERS,
    AUTH_ROLES,
    MEMBERS,
    MEMBERS_REMOVED,
    CLUSTER,
)
"""All tables except the key table. Their rows are changed with `put` and `delete`."""
TABLES: Final = (KEY, *SMALL_TABLES)

# Keys of `meta` that the backend itself writes, in one transaction with the applied changes.
CONSISTENT_INDEX: Final = b"consistent_index"
TERM: Final = b"term"
CONF_STATE: Final = b"confState"
# Keys of `meta` that the store and the server write with `put`.
SCHEDULED_COMPACT_REVISION: Final = b"scheduledCompactRev"
FINISHED_COMPACT_REVISION: Final = b"finishedCompactRev"
STORAGE_VERSION: Final = b"storageVersion"
