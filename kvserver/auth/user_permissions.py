"""The permissions of one user: the union of its roles' permissions (spec/auth.md §4)."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvserver.auth.intervals import OPEN_END, Intervals
from kvserver.auth.inverted_ranges import GrantTree
from kvserver.proto import auth_pb2

READ = 0
WRITE = 1
READWRITE = 2


class UserPermissions:
    """The keys that a user can read and the keys that the user can write, at one auth revision.
    Write permission doesn't include read permission."""

    __slots__ = (
        "_read_grants",
        "_rules_version",
        "_trees",
        "_write_grants",
        "is_root",
        "read",
        "write",
    )

    def __init__(
        self,
        is_root: bool,
        permissions: Iterable[auth_pb2.Permission],
        rules_version: Callable[[], tuple[int, int]],
    ) -> None:
        """`rules_version` returns the etcd version to follow where releases differ, such as (3, 6).
        It affects only the check of inverted ranges."""
        self.is_root = is_root
        self._read_grants: list[tuple[bytes, bytes]] = []
        self._write_grants: list[tuple[bytes, bytes]] = []
        for permission in permissions:
            key_range = (permission.key, permission.range_end)
            if permission.permType in (READ, READWRITE):
                self._read_grants.append(key_range)
            if permission.permType in (WRITE, READWRITE):
                self._write_grants.append(key_range)
        self.read = Intervals(self._read_grants)
        self.write = Intervals(self._write_grants)
        self._rules_version = rules_version
        self._trees: dict[tuple[bool, bool], GrantTree] = {}
        """The trees that `_tree` has built, by (is_write, orders_by_end)."""

    def allows(self, is_write: bool, key: bytes, range_end: bytes) -> bool:
        if range_end and range_end <= key and range_end != OPEN_END:  # an inverted range
            return self._tree(is_write).allows(key, range_end)
        granted = self.write if is_write else self.read
        return granted.covers(key, range_end)

    def _tree(self, is_write: bool) -> GrantTree:
        """Return the tree for checking inverted ranges, whose end isn't after their first key."""
        # From 3.7 on, etcd sorts permissions with the same first key by their range end.
        orders_by_end = self._rules_version() >= (3, 7)
        if (is_write, orders_by_end) not in self._trees:
            grants = self._write_grants if is_write else self._read_grants
            tree = GrantTree(grants, orders_by_end=orders_by_end)
            self._trees[is_write, orders_by_end] = tree
        return self._trees[is_write, orders_by_end]
