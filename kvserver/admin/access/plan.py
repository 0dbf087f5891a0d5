"""Puts the changes of users and roles into a safe order. No I/O.

etcd's API has no transactions for users, so clients see every state on the way. A step is safe if
it only moves each user towards its final access: the user gains nothing that it won't have in the
end, and loses nothing that it will have.

No fixed order is safe. If grants come first, a user who leaves a role briefly gets that role's new
permissions. If revocations come first, renaming a role interrupts its users. So the planner
simulates the import, and always takes the first step that is safe. That choice depends only on the
present state, so an interrupted import continues with the same steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import reduce
from heapq import heappop, heappush
from itertools import chain, groupby
from operator import attrgetter, or_

from kvserver.admin.access.deleted_users import mark_of
from kvserver.admin.access.model import ROOT, Action, Directory, Permission, Refused, Step
from kvserver.client.key_ranges import KeyRange

EVERYTHING = -1
"""The access of the role root: all bits are set."""
_KEY = attrgetter("key")


def plan(current: Directory, target: Directory) -> list[Step]:
    """Return the steps from `current` to `target`, which must have all of the current roles. Raises
    `Refused` if steps remain of which none is safe."""
    steps = differences(current, target)
    simulation = _Simulation(current, target)
    planned = []
    candidates = list(range(len(steps)))  # a heap of positions in `steps`
    # An unsafe step is tried again when its role, or the user that it would harm, has changed.
    waiting_for_user = defaultdict[str, list[int]](list)
    waiting_for_role = defaultdict[str, list[int]](list)
    remaining = dict(enumerate(steps))
    while candidates:
        position = heappop(candidates)
        step = remaining.get(position)
        if step is None or simulation.is_needless(step):
            remaining.pop(position, None)
        elif not simulation.has_intended_effect(step):
            waiting_for_role[step.role].append(position)
        elif user := simulation.harmed_user(step):
            waiting_for_user[user].append(position)
            waiting_for_role[step.role].append(position)
        else:
            planned.append(simulation.apply(remaining.pop(position)))
            woken = [waiting_for_user.pop(user, ()) for user in simulation.affected_users(step)]
            if step.permission:
                woken.append(waiting_for_role.pop(step.role, ()))
            for position in set(chain(*woken)):
                heappush(candidates, position)
    if remaining:
        raise Refused(_deadlock_text(remaining.values(), simulation))
    return planned


def revokes_reading(current: Directory, target: Directory) -> bool:
    """Whether any user may read a key in `current`, but not in `target`."""
    return _Simulation(current, target).will_revoke_reading()


def differences(current: Directory, target: Directory) -> list[Step]:
    """Return the steps that `plan` chooses from, in the preferred order, which may be unsafe."""
    return sorted(_differences(current, target), key=lambda step: step.action.value)


def _differences(current: Directory, target: Directory) -> Iterator[Step]:
    deleted = current.users.keys() - target.users.keys()
    yield from (Step(Action.DELETE_USER, user) for user in sorted(deleted))
    for user, wanted in sorted(target.users.items()):
        if user not in current.users:
            yield Step(Action.ADD_USER, user)
        held = current.users.get(user, frozenset())
        yield from (Step(Action.GRANT_ROLE, user, role) for role in sorted(wanted - held))
        yield from (Step(Action.REVOKE_ROLE, user, role) for role in sorted(held - wanted))
    marks = set(map(mark_of, deleted))
    for role, permissions in sorted(target.roles.items()):
        if role not in current.roles:
            yield Step(Action.RESERVE_NAME if role in marks else Action.ADD_ROLE, role=role)
        yield from _permission_differences(role, current.roles.get(role, ()), permissions)


def _permission_differences(
    role: str, current: Iterable[Permission], target: Iterable[Permission]
) -> Iterator[Step]:
    """Yield the steps for one role. A permission that loses a right gets two: its revocation is
    used only if a grant can't replace the permission."""
    held = _merged(current)
    wanted = _merged(target)
    for bounds, new in wanted.items():
        if bounds not in held:
            yield Step(Action.GRANT_PERMISSION, role=role, permission=new)
        elif held[bounds] != new:
            yield Step(Action.CHANGE_PERMISSION, role=role, permission=new)
    for bounds, old in held.items():
        if bounds not in wanted or wanted[bounds].kind not in (old.kind, "readwrite"):
            yield Step(Action.REVOKE_PERMISSION, role=role, permission=old)


def _merged(permissions: Iterable[Permission]) -> dict[tuple[bytes, bytes], Permission]:
    """Return one permission for each pair of bounds, sorted."""
    merged: dict[tuple[bytes, bytes], Permission] = {}
    for one in sorted(permissions):
        if merged.setdefault(one.bounds, one) != one:
            merged[one.bounds] = one._replace(kind="readwrite")
    return merged


def _deadlock_text(steps: Iterable[Step], simulation: _Simulation) -> str:
    roles = sorted({step.role for step in steps if step.permission})
    user = next(filter(None, map(simulation.harmed_user, steps)))
    return (
        f"no safe order was found: the user {user!r} would briefly have too much or too little "
        f"access. Give these roles new names in the file: {', '.join(map(repr, roles))}"
    )


class _AccessBits:
    """Represents access as an integer. The bounds of all permissions cut the keys into segments,
    and each segment has one bit for reading and one for writing."""

    def __init__(self, permissions: Iterable[Permission]) -> None:
        ranges = [KeyRange.of(*one.bounds) for one in permissions]
        bounds = sorted({bound for keys in ranges for bound in (keys.start, keys.end)})
        self._segments = {bound: number for number, bound in enumerate(bounds)}
        self.all_reads = (1 << len(bounds)) - 1

    def of(self, permissions: Iterable[Permission]) -> int:
        return reduce(or_, map(self._of_one, permissions), 0)

    def _of_one(self, permission: Permission) -> int:
        keys = KeyRange.of(*permission.bounds)
        if keys.is_empty:
            return 0
        count = len(self._segments)
        end = self._segments[keys.end] if keys.has_end else count
        bits = (1 << end) - (1 << self._segments[keys.start])
        reads = bits if permission.kind != "write" else 0
        writes = bits if permission.kind != "read" else 0
        return reads | writes << count


class _Simulation:
    """The users and roles during an import."""

    def __init__(self, current: Directory, target: Directory) -> None:
        self._bits = _AccessBits(chain(*current.roles.values(), *target.roles.values()))
        self._permissions = defaultdict[str, dict[bytes, list[Permission]]](dict)
        """Each role's permissions, by their first key."""
        self._key_access = defaultdict[str, dict[bytes, int]](dict)
        """The access that each list in `_permissions` gives."""
        for role, permissions in current.roles.items():
            for key, same_key in groupby(sorted(permissions, key=_KEY), _KEY):
                self._set_permissions(role, key, list(same_key))
        self._roles_of = defaultdict(frozenset, current.users)
        self._holders = defaultdict[str, set[str]](set)
        for user, roles in current.users.items():
            for role in roles:
                self._holders[role].add(user)
        self._role_access = self._access_by_role(current)
        final = self._access_by_role(target)
        self._final_access = {
            user: reduce(or_, (final[role] for role in roles), 0)
            for user, roles in target.users.items()
        }

    def _access_by_role(self, directory: Directory) -> defaultdict[str, int]:
        access = {role: self._bits.of(held) for role, held in directory.roles.items()}
        return defaultdict(int, access | {ROOT: EVERYTHING})

    def will_revoke_reading(self) -> bool:
        return any(
            self._access(roles, {}) & ~self._final_access.get(user, 0) & self._bits.all_reads
            for user, roles in self._roles_of.items()
        )

    def is_needless(self, step: Step) -> bool:
        """Whether the step would revoke a permission that a grant has already replaced."""
        if step.action is not Action.REVOKE_PERMISSION:
            return False
        return step.permission not in _merged(self._with_same_key(step)).values()

    def has_intended_effect(self, step: Step) -> bool:
        """Whether the role would have just what the step grants on its keys. A grant replaces only
        the first permission with the same key (spec/auth.md §4), and their order isn't stable."""
        if step.action is not Action.CHANGE_PERMISSION:
            return True
        assert step.permission
        similar = self._with_same_key(step)
        return (
            step.permission.kind == "readwrite"
            or len(similar) == 1
            or all(one.bounds != step.permission.bounds for one in similar)
        )

    def affected_users(self, step: Step) -> Iterable[str]:
        return [step.user] if step.user else self._holders[step.role]

    def harmed_user(self, step: Step) -> str:
        """Return a user for whom the step isn't safe, or "". Of several users, it is the one whose
        own steps come last, so that the step isn't tried again after each of the others."""
        if step.permission:
            changed = {step.role: self._role_access_after(step)}
        else:
            changed = {}
        for user in sorted(self.affected_users(step), reverse=True):
            now = self._access(self._roles_of[user], {})
            later = self._access(self._roles_after(user, step), changed)
            if (now ^ later) & (later ^ self._final_access.get(user, 0)):
                return user
        return ""

    def apply(self, step: Step) -> Step:
        """Carry out the step. Return it, as a grant if the permission to change was revoked."""
        if step.permission:
            is_new = all(one.bounds != step.permission.bounds for one in self._with_same_key(step))
            self._role_access[step.role] = self._role_access_after(step)
            self._set_permissions(step.role, step.permission.key, self._with_same_key_after(step))
            return replace(step, action=Action.GRANT_PERMISSION) if is_new else step
        if step.user:
            roles = self._roles_after(step.user, step)
            for role in roles ^ self._roles_of[step.user]:
                self._holders[role] ^= {step.user}
            self._roles_of[step.user] = roles
        return step

    def _access(self, roles: Iterable[str], changed: dict[str, int]) -> int:
        return reduce(or_, (changed.get(role, self._role_access[role]) for role in roles), 0)

    def _with_same_key(self, step: Step) -> list[Permission]:
        assert step.permission
        return self._permissions[step.role].get(step.permission.key, [])

    def _with_same_key_after(self, step: Step) -> list[Permission]:
        assert step.permission
        others = [one for one in self._with_same_key(step) if one.bounds != step.permission.bounds]
        return others if step.action is Action.REVOKE_PERMISSION else [*others, step.permission]

    def _set_permissions(self, role: str, key: bytes, permissions: list[Permission]) -> None:
        self._permissions[role][key] = permissions
        self._key_access[role][key] = self._bits.of(permissions)

    def _role_access_after(self, step: Step) -> int:
        assert step.permission
        access = self._bits.of(self._with_same_key_after(step))
        by_key = self._key_access[step.role]
        if step.permission.key not in by_key:  # usual, and quick even in a large role
            return self._role_access[step.role] | access
        return reduce(or_, (by_key | {step.permission.key: access}).values())

    def _roles_after(self, user: str, step: Step) -> frozenset[str]:
        match step.action:
            case Action.DELETE_USER:
                return frozenset()
            case Action.GRANT_ROLE:
                return self._roles_of[user] | {step.role}
            case Action.REVOKE_ROLE:
                return self._roles_of[user] - {step.role}
        return self._roles_of[user]
