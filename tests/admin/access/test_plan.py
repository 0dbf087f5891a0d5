"""The order of an import's steps, judged by the server's own store and permission checker."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from kvserver import errors
from kvserver.admin.access.model import KINDS, Action, Directory, Permission, Refused
from kvserver.admin.access.plan import plan
from kvserver.admin.access.target import target_of
from kvserver.auth.checker import Checker
from kvserver.auth.identity import Identity
from kvserver.proto import auth_pb2, rpc_pb2
from tests.auth.fakes import make_store, permission

USERS = ("ann", "bob", "cem", "dee")
ROLES = ("r1", "r2", "r3", "r4")
BOUNDS = [(b"a", b""), (b"a", b"b"), (b"a", b"c"), (b"b", b"c"), (b"c", b"d"), (b"c", b"\0")]
KEYS = (b"0", b"a", b"a1", b"b", b"c", b"d")
"""One key from each segment into which BOUNDS cut the keys."""


class Server:
    """An auth store with authentication enabled."""

    def __init__(self, directory):
        self.store = store = make_store()
        self.checker = Checker(store, lambda lease: [])
        for role, permissions in directory.roles.items():
            store.add_role(role)
            for one in permissions:
                self.grant(role, one)
        for user, roles in {**directory.users, "root": ["root"]}.items():
            store.add_user(user, b"", False)
            for role in roles:
                store.grant_role(user, role)
        store.enable()

    def grant(self, role, one):
        self.store.grant_permission(role, permission(KINDS.index(one.kind), *one.bounds))

    def apply(self, step):
        store = self.store
        match step.action:
            case Action.DELETE_USER:
                store.delete_user(step.user)
            case Action.ADD_USER:
                store.add_user(step.user, b"", False)
            case Action.ADD_ROLE | Action.RESERVE_NAME:
                store.add_role(step.role)
            case Action.GRANT_PERMISSION | Action.CHANGE_PERMISSION:
                self.grant(step.role, step.permission)
            case Action.GRANT_ROLE:
                store.grant_role(step.user, step.role)
            case Action.REVOKE_ROLE:
                store.revoke_role(step.user, step.role)
            case Action.REVOKE_PERMISSION:
                store.revoke_permission(step.role, *step.permission.bounds)

    def directory(self):
        store = self.store
        names = auth_pb2.Permission.Type.Name
        roles = {
            role: tuple(
                Permission(one.key, one.range_end, names(one.permType).lower())
                for one in store.permissions_of(role)
            )
            for role in store.role_names()
        }
        users = {user: frozenset(store.roles_of(user)) for user in store.user_names()}
        return Directory(roles, users)

    def allowed(self):
        """All (user, request type, key) that the checker permits."""
        found = set()
        for user in USERS:
            for kind in (rpc_pb2.RangeRequest, rpc_pb2.PutRequest):
                for key in KEYS:
                    with suppress(errors.PermissionDenied):
                        self.checker.permit(Identity(user, self.store.revision), kind(key=key))
                        found.add((user, kind.__name__, key))
        return found


def random_permission(rng):
    return Permission(*rng.choice(BOUNDS), rng.choice(KINDS))


def random_directory(rng):
    roles = {
        role: tuple(random_permission(rng) for _ in range(rng.randrange(4))) for role in ROLES[:3]
    }
    users = {user: frozenset(rng.sample(ROLES[:3], rng.randrange(3))) for user in USERS[:3]}
    return Directory(roles, users)


def edited(directory, rng, edits):
    roles = {role: directory.roles.get(role, ()) for role in ROLES}
    users = dict(directory.users)
    for _ in range(edits):
        role = rng.choice(ROLES)
        user = rng.choice(USERS)
        choice = rng.random()
        if choice < 0.25:
            new = random_permission(rng)
            roles[role] = (*(one for one in roles[role] if one.bounds != new.bounds), new)
        elif choice < 0.45:
            roles[role] = tuple(rng.sample(roles[role], len(roles[role]))[1:])
        elif choice < 0.93:
            users[user] = users.get(user, frozenset()) ^ {role}
        elif choice < 0.95:
            users[user] = users.get(user, frozenset()) | {"root"}
        else:
            users.pop(user, None)
    return Directory(roles, users)


def steps_for(server, listed):
    current = server.directory()
    return plan(current, target_of(current, listed, prunes=True))


def import_safely(server, listed):
    """Apply the import, and check every state on the way. Return the steps."""
    before = server.allowed()
    steps = steps_for(server, listed)
    states = []
    for number, step in enumerate(steps):
        assert steps_for(server, listed) == steps[number:], "a repeated import must continue"
        server.apply(step)
        states.append(server.allowed())
    after = server.allowed()
    for step, state in zip(steps, states, strict=True):
        assert before & after <= state, f"access is interrupted after {step}"
        assert state <= before | after, f"too much access after {step}"
    assert steps_for(server, listed) == []
    return steps


def intended_access(listed):
    """What `listed` allows, with one role for each permission so that none replaces another."""
    roles = {
        f"{role} {number}": (one,)
        for role, permissions in listed.roles.items()
        for number, one in enumerate(permissions)
    }
    users = {
        user: [name for name in [*roles, "root"] if name.split()[0] in held]
        for user, held in listed.users.items()
    }
    return Server(Directory(roles, users)).allowed()


def with_new_role_names(listed):
    roles = {f"new-{role}": permissions for role, permissions in listed.roles.items()}
    users = {
        user: frozenset(role if role == "root" else f"new-{role}" for role in held)
        for user, held in listed.users.items()
    }
    return Directory(roles, users)


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("edits", [1, 3, 10])
def test_random_import_is_safe_in_every_state(seed, edits):
    rng = random.Random(seed * 100 + edits)
    refusals = 0
    for _ in range(100):
        server = Server(random_directory(rng))
        listed = edited(server.directory(), rng, edits)
        try:
            import_safely(server, listed)
        except Refused:
            refusals += 1
            import_safely(server, with_new_role_names(listed))  # as the refusal advises
        assert server.allowed() == intended_access(listed)
    assert refusals < 10


A = Permission(b"a", b"b", "readwrite")
B = Permission(b"b", b"c", "readwrite")


def directory(roles, **users):
    return Directory(roles, {name: frozenset(held.split()) for name, held in users.items()})


def test_user_leaves_a_role_before_it_gains_a_permission():
    server = Server(directory({"r1": (A,)}, ann="r1", bob="r1"))
    steps = import_safely(server, directory({"r1": (A, B)}, ann="", bob="r1"))
    assert [step.action for step in steps] == [Action.REVOKE_ROLE, Action.GRANT_PERMISSION]


def test_renamed_role_is_granted_before_the_old_one_is_emptied():
    server = Server(directory({"r1": (A,)}, ann="r1"))
    import_safely(server, directory({"r2": (A,)}, ann="r2"))
    assert server.directory().roles == {"r1": (), "r2": (A,)}


@pytest.mark.parametrize("roles", [{}, {"ann": (A,)}])
def test_mark_is_added_before_the_user_is_deleted(roles):
    steps = import_safely(Server(directory({}, ann="")), directory(roles))
    assert [step.action for step in steps[:2]] == [Action.RESERVE_NAME, Action.DELETE_USER]
    assert steps[0].role == "keydeck-deleted:ann"


def test_permission_is_narrowed_in_one_step():
    server = Server(directory({"r1": (A,)}, ann="r1"))
    steps = import_safely(server, directory({"r1": (A._replace(kind="read"),)}, ann="r1"))
    assert [step.action for step in steps] == [Action.CHANGE_PERMISSION]


def test_users_and_permissions_that_both_swap_roles_are_refused():
    """Ann keeps A and Bob keeps B, but any first step takes that away or reveals the other's."""
    server = Server(directory({"r1": (A,), "r2": (B,)}, ann="r1", bob="r2"))
    with pytest.raises(Refused, match="new names in the file: 'r1', 'r2'"):
        steps_for(server, directory({"r1": (B,), "r2": (A,)}, ann="r2", bob="r1"))
