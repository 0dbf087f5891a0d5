"""What two states of the users prove about the time between them."""

from __future__ import annotations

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
    assert state(10 + calls, users, roles).after(before).hidden_revision == 0
    assert state(11 + calls, users, roles).after(before).hidden_revision == 11 + calls


def test_change_that_was_read_before_its_revision_is_no_password() -> None:
    early = state(11, "a b c", "").after(state(10, "a", ""))
    assert state(12, "a b c", "").after(early).hidden_revision == 0
    assert state(13, "a b c", "").after(early).hidden_revision == 13


def test_common_access_has_nothing_that_was_granted_or_revoked() -> None:
    common = state(20, "art br d", "r13 t1 u1").common_with(state(10, "ars bt c", "r12 s1 t"))
    assert common.tables == state(20, "ar b", "r1 t").tables
