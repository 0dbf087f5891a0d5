"""What two states of the users prove about the time between them."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from kvserver.backup.users import AuthVersion, Users
from kvserver.proto import auth_pb2
from kvserver.storage.backend.tables import AUTH, AUTH_ROLES, AUTH_USERS


def state(revision: int, users: str, roles: str) -> Users:
    """Each word is a user and its roles, or a role and its keys, with one letter for each."""
    user_rows, role_rows = {}, {}
    for name, *granted in (map(str.encode, word) for word in users.split()):
        user_rows[name] = auth_pb2.User(name=name, roles=granted).SerializeToString()
    for name, *keys in (map(str.encode, word) for word in roles.split()):
        permissions = [auth_pb2.Permission(key=key) for key in keys]
        role_rows[name] = auth_pb2.Role(name=name, keyPermission=permissions).SerializeToString()
    tables = {AUTH: {}, AUTH_USERS: user_rows, AUTH_ROLES: role_rows}
    return Users(AuthVersion(False, revision), tables, False)


@pytest.mark.parametrize(
    ("calls", "users", "roles"),
    [
        (0, "ar br", "r12"),
        (2, "ar br cr", "r12"),
        (1, "ar", "r12"),
        (1, "a br", "r12"),
        (1, "ar br", "r1"),
        (1, "a b", ""),
    ],
)
def test_one_more_revision_than_the_visible_calls_may_be_a_password(calls: int, users, roles):
    before = state(10, "ar br", "r12")
    assert state(10 + calls, users, roles).after(before).unchanged_since[b"a"] == 10
    assert not state(11 + calls, users, roles).after(before).unchanged_since


def test_change_that_was_read_before_its_revision_is_no_password() -> None:
    early = state(11, "a b c", "").after(state(10, "a", ""))
    assert state(12, "a b c", "").after(early).unchanged_since[b"a"] == 10
    assert not state(13, "a b c", "").after(early).unchanged_since


def test_common_access_has_nothing_that_was_granted_or_revoked() -> None:
    common = state(20, "art br d", "r13 t1 u1").common_with(state(10, "ars bt c", "r12 s1 t"))
    assert common.tables == state(20, "ar b", "r1 t").tables


def test_permission_that_the_api_reports_for_the_role_root_is_no_change() -> None:
    def with_root(revision: int, *permissions: auth_pb2.Permission) -> Users:
        users = state(revision, "a", "")
        row = auth_pb2.Role(name=b"root", keyPermission=permissions).SerializeToString()
        return replace(users, tables={**users.tables, AUTH_ROLES: {b"root": row}})

    reported = auth_pb2.Permission(range_end=b"\0")
    assert not with_root(11, reported).after(with_root(10)).unchanged_since


@pytest.mark.parametrize("seed", range(10))
def test_restored_password_is_that_of_its_revision_or_none(seed: int) -> None:
    """Users come and go, samples miss revisions, and snapshots arrive late."""
    rng, passwords, snapshots = random.Random(seed), {}, {}
    recorded = [state(0, "", "")]
    for revision in range(1, 150):
        name = rng.choice([b"a", b"b", b"c"])
        if name in passwords and rng.random() < 0.7:
            del passwords[name]
        else:
            passwords[name] = b"%d" % revision
        seen = state(revision, b" ".join(passwords).decode(), "")
        rows = {n: auth_pb2.User(name=n, password=p) for n, p in passwords.items()}
        tables = {**seen.tables, AUTH_USERS: {n: u.SerializeToString() for n, u in rows.items()}}
        snapshots[revision] = replace(seen, tables=tables, hashes_revision=revision)
        if rng.random() < 0.8:
            recorded.append(seen.after(recorded[-1]))
            if rng.random() < 0.3:
                taken = max(revision - rng.randrange(4), recorded[-1].hashes_revision, 1)
                recorded.append(recorded[-1].with_passwords_of(snapshots[taken]))
    restored = [
        (users.version.revision, user)
        for index, users in enumerate(recorded)
        for user in users.with_certain_passwords(recorded[index : index + 9]).users
        if user.password
    ]
    assert len(restored) > 50
    assert all(user in snapshots[revision].users for revision, user in restored)
