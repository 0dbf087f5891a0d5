"""Reads and caches a cluster's directory: all of its users and roles.

etcd returns the details of only one user or role per call, so a large directory is read over
several page requests. Such a scan lists the names once, and then fetches up to CALLS_MAX of them
per request. It finishes even if users or roles change meanwhile. Later visits reuse it until the
auth revision changes, which happens whenever a user or role changes (spec/auth.md §2).

A restored cluster uses the same auth revisions again, for other users and roles. So only the newest
scan of a connection is reused, and only for REUSE_SECONDS."""

from __future__ import annotations

import secrets
import threading
from itertools import count
from time import monotonic

from django.utils import timezone

from console.cluster_api import auth
from console.cluster_api.reader import Reader
from console.domain.users.directory import ROOT, Directory, EtcdRole, EtcdUser

CALLS_MAX = 200
"""The maximum number of etcd users and roles that are fetched for one page request."""

SCANS_MAX = 32
"""The maximum number of scans that are cached, for all connections together."""

REUSE_SECONDS = 60.0
"""How long new visits reuse a scan after it has finished, or has fetched its latest part."""

_numbers = count()


class DirectoryScan:
    """One pass over a cluster's users and roles. Several threads may share it.

    `directory` is None until all of them have been fetched, so no page can answer from a part.
    `revision` is the result of `auth.revision` before the names were listed. `is_consistent` says
    whether it is known to have been the same at the end. Otherwise the directory may mix older and
    newer states."""

    def __init__(self, reader: Reader, revision: auth.Revision | None) -> None:
        self.id = secrets.token_hex(8)
        self.connection = _connection_of(reader)
        self.revision = revision
        self.number = next(_numbers)
        self.began_at = timezone.now()
        self._advanced_at = monotonic()
        self.directory: Directory | None = None
        self.is_consistent = False
        self.was_shown = False
        """Whether a page has received the finished scan."""
        self._lock = threading.Lock()
        self._user_names = auth.user_names(reader)
        self._role_names = auth.role_names(reader)
        # None stands for a user or role that was deleted after the names were listed.
        self._users: list[EtcdUser | None] = []
        self._roles: list[EtcdRole | None] = []

    @property
    def total(self) -> int:
        return len(self._user_names) + len(self._role_names)

    @property
    def fetched(self) -> int:
        return len(self._users) + len(self._roles)

    def is_at(self, revision: auth.Revision | None) -> bool:
        """Whether nothing has changed between the start of this scan and `revision`. Without an
        auth revision, that is never known."""
        return revision is not None and revision == self.revision

    @property
    def is_recent(self) -> bool:
        return monotonic() - self._advanced_at < REUSE_SECONDS

    def advance(self, reader: Reader) -> None:
        """Fetch up to CALLS_MAX more users and roles. Raises `ClusterError` if a call fails; the
        scan can then be continued."""
        with self._lock:
            for _ in range(CALLS_MAX):
                if self.fetched < self.total:
                    self._fetch_next(reader)
            self._advanced_at = monotonic()
            if self.fetched == self.total and self.directory is None:
                self.is_consistent = self.is_at(auth.revision(reader))
                users = tuple(user for user in self._users if user)
                self.directory = Directory(users, tuple(role for role in self._roles if role))

    def _fetch_next(self, reader: Reader) -> None:
        """Fetch the roles first. A role that wasn't listed is fetched after a user who has it. So a
        user who moves from an old role to a new one keeps the permissions of one of them."""
        if len(self._roles) < len(self._role_names):
            name = self._role_names[len(self._roles)]
            self._roles.append(auth.get_or_none(auth.role, reader, name))
            return
        user = auth.get_or_none(auth.user, reader, self._user_names[len(self._users)])
        self._users.append(user)
        if user:
            self._role_names += sorted(set(user.roles) - {ROOT, *self._role_names})


class DirectoryCache:
    """A thread-safe cache of the most recently used scans."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._scans: dict[str, DirectoryScan] = {}

    def read(self, reader: Reader, continued_id: str = "") -> DirectoryScan:
        """Return a scan of the cluster's users and roles for a page; see `advance`."""
        scan = self.advance(reader, continued_id)
        scan.was_shown = scan.directory is not None
        return scan

    def advance(self, reader: Reader, continued_id: str) -> DirectoryScan:
        """Start, continue or reuse a scan. Raises `ClusterError`.

        If `continued_id` is the ID of a scan that `find` returns, that scan advances. Otherwise the
        result is as new as the cluster's auth revision. A directory that is too large for one
        request isn't fetched yet, so that the rest of the page appears at once."""
        scan = self.find(reader, continued_id) or self._current(reader)
        with self._lock:
            self._scans.pop(scan.id, None)
            self._scans[scan.id] = scan  # the most recently used one is last
            if len(self._scans) > SCANS_MAX:
                del self._scans[next(iter(self._scans))]
        if scan.directory is None and (continued_id or scan.total <= CALLS_MAX):
            scan.advance(reader)
        return scan

    def find(self, reader: Reader, scan_id: str) -> DirectoryScan | None:
        """Return the connection's scan with this ID, unless a page has already shown its result."""
        for scan in self._of_connection(reader):
            if scan.id == scan_id and not scan.was_shown and (scan.is_recent or not scan.directory):
                return scan
        return None

    def _current(self, reader: Reader) -> DirectoryScan:
        revision = auth.revision(reader)
        newest = max(self._of_connection(reader), key=lambda one: one.number, default=None)
        if newest and newest.is_at(revision) and newest.is_recent:
            return newest
        return DirectoryScan(reader, revision)

    def _of_connection(self, reader: Reader) -> list[DirectoryScan]:
        connection = _connection_of(reader)
        with self._lock:
            return [one for one in self._scans.values() if one.connection == connection]


def _connection_of(reader: Reader) -> tuple[object, ...]:
    cluster = reader.cluster
    return cluster.pk, cluster.user_name, cluster.changed_at


directories = DirectoryCache()
