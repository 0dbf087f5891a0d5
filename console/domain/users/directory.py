"""Models etcd's users, roles and permissions, and decides whether they allow an access.

`decide` follows the server's rules (spec/auth.md §4 "Evaluation of a user's rights"). The user's
roles together must cover the whole key range. Write permission doesn't imply read permission. The
role root may do everything.

Terms: the directory is all users and roles of a cluster, a right is read or write, and a span is a
key range."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property

from console.domain.users.shapes import SHAPES, shape_of
from kvserver.client.key_ranges import KeyRange, prefix_range, union

ROOT = "root"
"""The name of the user and of the role that may do everything."""

READ = "read"
WRITE = "write"
RIGHTS = (READ, WRITE)

KINDS = {"read": "read", "write": "write", "readwrite": "read and write"}


@dataclass(frozen=True)
class Permission:
    """A role's permission on a range. `kind` is read, write or readwrite; `key` and `range_end` are
    as in etcd's API."""

    kind: str
    key: bytes
    range_end: bytes

    @cached_property
    def span(self) -> KeyRange:
        return KeyRange.of(self.key, self.range_end)

    @property
    def kind_words(self) -> str:
        return KINDS[self.kind]

    @property
    def shape_words(self) -> str:
        return "no key" if self.span.is_empty else SHAPES[shape_of(self.key, self.range_end)]

    @property
    def rights(self) -> tuple[str, ...]:
        return RIGHTS if self.kind == "readwrite" else (self.kind,)


@dataclass(frozen=True, slots=True)
class EtcdRole:
    name: str
    permissions: tuple[Permission, ...] = ()

    @property
    def is_root(self) -> bool:
        return self.name == ROOT

    def permissions_on(self, key: bytes, range_end: bytes) -> list[Permission]:
        """Return the permissions with exactly these bounds. etcd can store more than one."""
        return [held for held in self.permissions if (held.key, held.range_end) == (key, range_end)]

    def kind_adding(self, right: str, span: KeyRange) -> str:
        """Return the kind of permission that gives the role `right` on `span`, and takes nothing
        away. A grant replaces the role's permission on the same range."""
        held = {each for old in self.permissions if old.span == span for each in old.rights}
        return right if held <= {right} else "readwrite"

    def rights_lost_by(self, new: Permission) -> set[str]:
        """Return the rights that granting `new` takes away, by replacing a wider permission."""
        replaced = self.permissions_on(new.key, new.range_end)
        return {right for old in replaced for right in old.rights} - set(new.rights)

    def has_exactly(self, wanted: Permission) -> bool:
        """Whether granting `wanted` would change nothing."""
        return {held for held in self.permissions if held.span == wanted.span} == {wanted}

    def permission_surviving_grant(self, new: Permission) -> Permission | None:
        """Return an old permission that granting `new` would fail to replace, or None.

        A grant replaces only the first permission with the same start key (spec/auth.md §3). So a
        later permission on the same range remains. It is returned only if it allows something that
        `new` doesn't."""
        later = [held for held in self.permissions if held.key == new.key][1:]
        same = (held for held in later if held.range_end == new.range_end)
        return next((held for held in same if set(held.rights) - set(new.rights)), None)


@dataclass(frozen=True, slots=True)
class EtcdUser:
    name: str
    roles: tuple[str, ...] = ()

    @property
    def is_admin(self) -> bool:
        return ROOT in self.roles


@dataclass(frozen=True)
class Directory:
    """All users and roles of a cluster."""

    users: tuple[EtcdUser, ...]
    roles: tuple[EtcdRole, ...]

    def roles_of(self, user: EtcdUser) -> tuple[EtcdRole, ...]:
        """Return the roles of a user. A role that isn't in `self.roles` is returned without
        permissions. For example, etcd lets a user have the role root without creating that role
        (spec/auth.md §3)."""
        return tuple(self._roles_by_name.get(name, EtcdRole(name)) for name in user.roles)

    def holders_of(self, role: str) -> tuple[str, ...]:
        """Return the names of the users who have `role`."""
        return tuple(self._holders_by_role.get(role, ()))

    @cached_property
    def _roles_by_name(self) -> dict[str, EtcdRole]:
        return {role.name: role for role in self.roles}

    @cached_property
    def _holders_by_role(self) -> dict[str, list[str]]:
        holders: dict[str, list[str]] = {}
        for user in self.users:
            for role in user.roles:
                holders.setdefault(role, []).append(user.name)
        return holders


@dataclass(frozen=True, slots=True)
class Grant:
    """One permission and the role it comes from."""

    role: str
    permission: Permission


@dataclass(frozen=True, slots=True)
class Piece:
    """A part of a requested key range. `grant` allows access to this part, or is None.

    If it is None, `wrong_kind_grants` lists the permissions on these keys that have the wrong kind,
    such as read instead of write."""

    span: KeyRange
    grant: Grant | None
    wrong_kind_grants: tuple[Grant, ...] = ()


@dataclass(frozen=True, slots=True)
class Decision:
    """Whether a user may read (or write) a whole key range, and which permission covers each
    part."""

    right: str
    span: KeyRange
    is_allowed: bool
    is_root: bool = False
    pieces: tuple[Piece, ...] = ()

    @property
    def missing(self) -> tuple[KeyRange, ...]:
        return union(piece.span for piece in self.pieces if piece.grant is None)

    @property
    def first_missing(self) -> KeyRange | None:
        """Return the first part of the requested key range that no permission covers, or None."""
        return next(iter(self.missing), None)


def decide(roles: Sequence[EtcdRole], right: str, span: KeyRange) -> Decision:
    """Decide whether `roles` give `right` (read or write) on the whole key range `span`."""
    if any(role.is_root for role in roles):
        return Decision(right, span, True, is_root=True)
    grants = _grants_on(span, roles)
    matching = [grant for grant in grants if right in grant.permission.rights]
    wrong_kind = [grant for grant in grants if right not in grant.permission.rights]
    pieces = tuple(
        piece
        if piece.grant
        else Piece(piece.span, None, _overlapping_grants(piece.span, wrong_kind))
        for piece in _cut(span, matching)
    )
    return Decision(right, span, all(piece.grant for piece in pieces), False, pieces)


def _grants_on(span: KeyRange, roles: Sequence[EtcdRole]) -> tuple[Grant, ...]:
    """Return the permissions of `roles` that include at least one key of the range `span`."""
    return tuple(
        Grant(role.name, permission)
        for role in roles
        for permission in role.permissions
        if permission.span.overlaps(span)
    )


def _overlapping_grants(span: KeyRange, grants: Sequence[Grant]) -> tuple[Grant, ...]:
    return tuple(grant for grant in grants if grant.permission.span.overlaps(span))


def _cut(span: KeyRange, grants: Sequence[Grant]) -> Iterator[Piece]:
    """Split the key range `span` into consecutive pieces, each covered by one grant or by none. All
    `grants` must overlap it. Of several grants, a piece gets the one that ends last."""
    ahead = deque(sorted(grants, key=lambda grant: grant.permission.span.start))
    rest = span
    while not rest.is_empty:
        begun = []
        while ahead and ahead[0].permission.span.start <= rest.start:
            begun.append(ahead.popleft())
        best = _grant_ending_last(rest.start, begun)
        if best is not None:
            piece = rest.intersection(best.permission.span)
        elif ahead:  # the uncovered piece ends where the next grant begins
            piece = KeyRange(rest.start, ahead[0].permission.span.start)
        else:
            piece = rest
        yield Piece(piece, best)
        if not piece.has_end:
            return
        rest = KeyRange(piece.end, span.end)


def _grant_ending_last(at: bytes, grants: Iterable[Grant]) -> Grant | None:
    """Return the grant that covers the key `at` and ends last, or None if no grant covers the
    key."""
    return max(
        (grant for grant in grants if at in grant.permission.span),
        key=lambda grant: (not grant.permission.span.has_end, grant.permission.span.end),
        default=None,
    )


def readable(roles: Sequence[EtcdRole]) -> tuple[KeyRange, ...]:
    """Return the key ranges that `roles` may read, merged where they touch or overlap."""
    if any(role.is_root for role in roles):
        return (prefix_range(b""),)
    return union(
        permission.span
        for role in roles
        for permission in role.permissions
        if READ in permission.rights
    )


class Coverage(StrEnum):
    """How much of a key range a user or role may read, or write."""

    ALL = "allowed"
    PART = "partly-allowed"
    NONE = "denied"


@dataclass(frozen=True, slots=True)
class RangeAccess:
    """The access of one user or role to a key range. `grants` are its permissions on at least one
    key of the range. They are empty for the role root, which needs none."""

    name: str
    reads: Coverage
    writes: Coverage
    grants: tuple[Grant, ...] = ()
    is_root: bool = False

    @property
    def coverages(self) -> tuple[Coverage, Coverage]:
        return self.reads, self.writes

    @property
    def allows_any_key(self) -> bool:
        return self.is_root or bool(self.grants)


def range_access(name: str, roles: Sequence[EtcdRole], span: KeyRange) -> RangeAccess:
    """Return the access to the key range `span` that `roles` give the user or role `name`."""
    if any(role.is_root for role in roles):
        return RangeAccess(name, Coverage.ALL, Coverage.ALL, is_root=True)
    grants = _grants_on(span, roles)
    return RangeAccess(name, _coverage(grants, READ, span), _coverage(grants, WRITE, span), grants)


def _coverage(grants: Sequence[Grant], right: str, span: KeyRange) -> Coverage:
    granted = union(grant.permission.span for grant in grants if right in grant.permission.rights)
    if not granted:
        return Coverage.NONE
    return Coverage.ALL if granted[0].covers(span) else Coverage.PART


def principals_with_access(
    directory: Directory, span: KeyRange
) -> tuple[tuple[RangeAccess, ...], tuple[RangeAccess, ...]]:
    """Return the users and the roles that may read or write at least one key in the range
    `span`."""
    users = [range_access(user.name, directory.roles_of(user), span) for user in directory.users]
    roles = [range_access(role.name, [role], span) for role in directory.roles]
    users_with_access = tuple(access for access in users if access.allows_any_key)
    roles_with_access = tuple(access for access in roles if access.allows_any_key)
    return users_with_access, roles_with_access


def ranges_by_right(roles: list[EtcdRole]) -> list[tuple[str, tuple[object, ...]]]:
    """Return the key ranges that `roles` allow, as `[("read", ranges), ("write", ranges)]`.
    Adjacent ranges are merged."""
    permissions = [permission for role in roles for permission in role.permissions]
    return [(right, union(p.span for p in permissions if right in p.rights)) for right in RIGHTS]


@dataclass(frozen=True, slots=True)
class UsersByAccess:
    """User names, grouped by their access once authentication is enabled: full, limited or none."""

    admins: tuple[str, ...]
    limited: tuple[str, ...]
    without: tuple[str, ...]


def users_by_access(directory: Directory) -> UsersByAccess:
    admins, limited, without = [], [], []
    for user in directory.users:
        if user.is_admin:
            admins.append(user.name)
        elif _has_any_permission(directory, user):
            limited.append(user.name)
        else:
            without.append(user.name)
    return UsersByAccess(tuple(admins), tuple(limited), tuple(without))


def _has_any_permission(directory: Directory, user: EtcdUser) -> bool:
    return any(
        not permission.span.is_empty
        for role in directory.roles_of(user)
        for permission in role.permissions
    )
