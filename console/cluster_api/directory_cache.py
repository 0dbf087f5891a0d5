"""Caches a cluster's directory: all of its users and roles.

etcd returns the details of only one user or role per call, so a large directory is slow to read.
Each page request makes up to CALLS_MAX calls, and shows how many users and roles are still unread.
The results are kept until the auth revision changes, which happens whenever a user or role changes
(spec/auth.md §2)."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from console.cluster_api import auth
from console.cluster_api.reader import Reader
from console.domain.users.directory import Directory, EtcdRole, EtcdUser

UserOrRole = TypeVar("UserOrRole")

CALLS_MAX = 200
"""The maximum number of etcd users and roles that are fetched for one page request."""

KEPT_SECONDS = 60.0
"""How long users and roles are cached if the cluster has no auth revision (before etcd 3.5)."""

DIRECTORIES_MAX = 32
"""The maximum number of cluster connections whose users and roles are cached."""


@dataclass(slots=True)
class _CachedDirectory:
    """The users and roles of one connection that have been read so far.

    `revision` is a pair: the cluster's auth revision (None before etcd 3.5), and the number of
    changes made through this console. In `users` and `roles`, None means that the user or role no
    longer exists."""

    revision: tuple[int | None, int]
    began_at: float
    is_complete: bool = False
    lock: threading.Lock = field(default_factory=threading.Lock)
    users: dict[str, EtcdUser | None] = field(default_factory=dict)
    roles: dict[str, EtcdRole | None] = field(default_factory=dict)


class DirectoryCache:
    """A thread-safe cache of each cluster's users and roles."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._known: dict[tuple[object, ...], _CachedDirectory] = {}

    def read(self, reader: Reader, *, calls_max: int | None = None) -> Directory:
        """Return the cluster's users and roles. Those that aren't cached yet are fetched with at
        most `calls_max` calls (default CALLS_MAX), so the result may be incomplete."""
        calls_max = CALLS_MAX if calls_max is None else calls_max
        revision = auth.revision(reader)
        user_names = auth.user_names(reader)
        role_names = auth.role_names(reader)
        known = self._find_or_create(reader, revision)
        with known.lock:
            calls_left = _fetch_missing(
                known.roles, role_names, calls_max, partial(auth.get_or_none, auth.role, reader)
            )
            calls_left = _fetch_missing(
                known.users, user_names, calls_left, partial(auth.get_or_none, auth.user, reader)
            )
            known.is_complete = calls_left > 0
            users = [known.users[name] for name in user_names if name in known.users]
            roles = [known.roles[name] for name in role_names if name in known.roles]
        return Directory(
            users=tuple(entry for entry in users if entry),
            roles=tuple(entry for entry in roles if entry),
            users_left_out=len(user_names) - len(users),
            roles_left_out=len(role_names) - len(roles),
        )

    def forget(self) -> None:
        with self._lock:
            self._known.clear()

    def _find_or_create(self, reader: Reader, revision: tuple[int | None, int]) -> _CachedDirectory:
        cluster = reader.cluster
        now = time.monotonic()
        cache_key = (cluster.pk, cluster.user_name, cluster.changed_at)
        with self._lock:
            known = self._known.pop(cache_key, None)
            if known is None or known.revision != revision or _is_stale(known, now):
                known = _CachedDirectory(revision, now)
            self._known[cache_key] = known  # the most recently used entry is last
            while len(self._known) > DIRECTORIES_MAX:
                del self._known[next(iter(self._known))]
            return known


def _is_stale(known: _CachedDirectory, now: float) -> bool:
    """Whether the cached users and roles of a connection must be read again.

    Without an auth revision, changes by other clients can't be detected. The cache then only serves
    to continue an incomplete read, for at most KEPT_SECONDS."""
    auth_revision, _ = known.revision
    has_revision = auth_revision is not None
    return not has_revision and (known.is_complete or now - known.began_at > KEPT_SECONDS)


def _fetch_missing(
    known: dict[str, UserOrRole],
    names: Iterable[str],
    calls_max: int,
    read: Callable[[str], UserOrRole],
) -> int:
    """Fetch the users or roles in `names` that the cache `known` lacks, with at most `calls_max`
    calls of `read`. Return how many of the allowed calls remain."""
    for name in names:
        if calls_max <= 0:
            break
        if name not in known:
            known[name] = read(name)
            calls_max -= 1
    return calls_max


directories = DirectoryCache()
