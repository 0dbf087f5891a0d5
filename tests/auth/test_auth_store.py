"""Users, roles, permissions and the auth revision (spec/auth.md §1, §2, §4)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvserver import errors
from kvserver.auth.identity import Identity
from kvserver.auth.store import AuthStore
from kvserver.proto import auth_pb2
from tests.auth.fakes import AuthSetup, DictTables, FakeClock, SimpleTokens, make_store, permission

READ, WRITE, READWRITE = 0, 1, 2


@pytest.fixture
def store() -> AuthStore:
    return AuthSetup().store


def test_new_auth_store_has_revision_one() -> None:
    tables = DictTables()
    assert make_store(tables).revision == 1
    assert tables.tables["auth"] == {b"authRevision": b"\0\0\0\0\0\0\0\x01"}


def test_enabling_auth_requires_a_root_user_with_the_root_role() -> None:
    # Case 1; §3 "Preconditions of AuthEnable".
    store = make_store()
    with pytest.raises(errors.RootUserNotExist):
        store.enable()
    store.add_user("root", b"", True)  # a root without a password will do
    with pytest.raises(errors.RootRoleNotExist):
        store.enable()
    store.grant_role("root", "root")  # the role need not exist
    store.enable()
    assert store.is_enabled


Change = Callable[[AuthStore], None]
CHANGES: dict[str, tuple[Change, int]] = {
    "UserAdd": (lambda s: s.add_user("new", b"", False), 1),
    "UserDelete": (lambda s: s.delete_user("u"), 1),
    "UserChangePassword": (lambda s: s.change_password("u", b"h"), 1),
    "UserGrantRole": (lambda s: s.grant_role("u", "root"), 1),
    "UserGrantRole again": (lambda s: s.grant_role("u", "r"), 0),
    "UserRevokeRole": (lambda s: s.revoke_role("u", "r"), 1),
    "RoleAdd": (lambda s: s.add_role("new"), 1),
    "RoleDelete": (lambda s: s.delete_role("r"), 1),
    "RoleGrantPermission": (lambda s: s.grant_permission("r", permission(READ, b"x")), 1),
    "RoleRevokePermission": (lambda s: s.revoke_permission("r", b"a", b"b"), 1),
    "AuthEnable again": (lambda s: s.enable(), 0),
    "AuthDisable": (lambda s: s.disable(), 1),
}


@pytest.mark.parametrize("name", CHANGES)
def test_changing_users_or_roles_increases_the_auth_revision(store: AuthStore, name: str) -> None:
    # spec/auth.md §2, §9; case 20
    change, growth = CHANGES[name]
    before = store.revision
    change(store)
    assert store.revision - before == growth


def test_enabling_auth_twice_does_not_change_the_auth_revision() -> None:
    store = AuthSetup().store
    revision = store.revision
    store.disable()
    assert store.revision == revision + 1
    store.disable()
    store.enable()
    assert store.revision == revision + 1


REFUSALS: dict[str, tuple[Change, type[errors.RequestError]]] = {
    "add a user without a name": (lambda s: s.add_user("", b"", False), errors.UserEmpty),
    "add a user twice": (lambda s: s.add_user("u", b"", False), errors.UserAlreadyExist),
    "delete an unknown user": (lambda s: s.delete_user("x"), errors.UserNotFound),
    "delete root": (lambda s: s.delete_user("root"), errors.InvalidAuthMgmt),
    "password of an unknown user": (lambda s: s.change_password("x", b""), errors.UserNotFound),
    "grant to an unknown user": (lambda s: s.grant_role("x", "y"), errors.UserNotFound),
    "grant no role": (lambda s: s.grant_role("u", "y"), errors.RoleNotFound),
    "revoke from an unknown user": (lambda s: s.revoke_role("x", "r"), errors.UserNotFound),
    "revoke what is not granted": (lambda s: s.revoke_role("u", "y"), errors.RoleNotGranted),
    "revoke root from root": (lambda s: s.revoke_role("root", "root"), errors.InvalidAuthMgmt),
    "add a role without a name": (lambda s: s.add_role(""), errors.RoleEmpty),
    "add a role twice": (lambda s: s.add_role("r"), errors.RoleAlreadyExist),
    "delete no role": (lambda s: s.delete_role("y"), errors.RoleNotFound),
    "delete role root": (lambda s: s.delete_role("root"), errors.InvalidAuthMgmt),
    "roles of an unknown user": (lambda s: s.roles_of("x"), errors.UserNotFound),
    "permissions of no role": (lambda s: s.permissions_of("y"), errors.RoleNotFound),
    "no permission": (lambda s: s.grant_permission("y", None), errors.PermissionNotGiven),
    "permission for no role": (
        lambda s: s.grant_permission("y", permission(READ, b"a")),
        errors.RoleNotFound,
    ),
    "permission on no key": (
        lambda s: s.grant_permission("r", permission(READ, b"")),
        errors.InvalidAuthMgmt,
    ),
    "permission on an inverted range": (
        lambda s: s.grant_permission("r", permission(READ, b"b", b"a")),
        errors.InvalidAuthMgmt,
    ),
    "take from no role": (lambda s: s.revoke_permission("y", b"a", b""), errors.RoleNotFound),
    "take half a permission": (  # case 24
        lambda s: s.revoke_permission("r", b"a", b""),
        errors.PermissionNotGranted,
    ),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_rejected_auth_changes_leave_the_store_unchanged(name: str) -> None:
    # spec/auth.md §4; cases 23, 24
    change, error = REFUSALS[name]
    setup = AuthSetup()
    tables = setup.store._tables
    before = {name: dict(rows) for name, rows in tables.tables.items()}  # type: ignore[attr-defined]
    revision = setup.store.revision
    with pytest.raises(error) as refused:
        change(setup.store)
    assert type(refused.value) is error
    assert setup.store.revision == revision
    assert tables.tables == before  # type: ignore[attr-defined]


def test_root_user_and_role_can_be_deleted_while_auth_is_disabled(store: AuthStore) -> None:
    # §3 "Root protection"; case 14.
    store.add_role("root")
    store.disable()
    store.revoke_role("root", "root")
    store.delete_role("root")
    store.delete_user("root")


def test_user_and_role_names_are_sorted_by_bytes() -> None:
    store = make_store()
    for name in ("b", "é", "a", "Z", "\U0001f511", "￿"):
        store.add_user(name, b"", False)
        store.add_role(name)
    ordered = sorted(("b", "é", "a", "Z", "\U0001f511", "￿"), key=str.encode)
    assert store.user_names() == store.role_names() == ordered


def test_roles_of_a_user_are_sorted(store: AuthStore) -> None:
    for name in ("z", "a"):
        store.add_role(name)
        store.grant_role("u", name)
    assert store.roles_of("u") == ["a", "r", "z"]


def test_permissions_with_equal_keys_are_ordered_as_in_etcd(store: AuthStore) -> None:
    """etcd's sort isn't stable for 13 to 49 permissions."""
    store.add_role("many")
    for end in b"cdefghijklmn":
        store.grant_permission("many", permission(READ, b"b", bytes([end])))
    store.grant_permission("many", permission(READ, b"a"))
    assert b"".join(p.range_end for p in store.permissions_of("many")) == b"iefghcjklmnd"


def test_names_that_are_not_utf8_survive_a_restart() -> None:
    tables = DictTables()
    store = make_store(tables)
    store.add_user("u", b"", False)
    for role in ("\udcff", "\U0001f600"):
        store.add_role(role)
        store.grant_role("u", role)
    store = make_store(tables)
    assert store.roles_of("u") == store.role_names() == ["\U0001f600", "\udcff"]


def test_raft_index_in_a_simple_token_depends_on_the_cluster_version(store: AuthStore) -> None:
    assert store.authenticate("u", "x", 7) == "x.6"
    store.rules_version = lambda: (3, 4)
    assert store.authenticate("u", "x", 7) == "x.7"


def test_grant_replaces_only_the_first_permission_with_the_same_key(store: AuthStore) -> None:
    store.grant_permission("r", permission(WRITE, b"a", b"b"))
    store.grant_permission("r", permission(WRITE, b"a"))
    store.grant_permission("r", permission(READ, b"a"))
    assert store.permissions_of("r") == [
        permission(WRITE, b"a", b"b"),
        permission(WRITE, b"a"),
        permission(READ, b"a"),
        permission(READ, b"c", b"d"),
    ]


def test_revoking_a_permission_removes_it_regardless_of_its_read_or_write_type(
    store: AuthStore,
) -> None:
    store.revoke_permission("r", b"a", b"b")
    assert store.permissions_of("r") == [permission(READ, b"c", b"d")]


def test_deleted_role_is_removed_from_all_users(store: AuthStore) -> None:
    # spec/auth.md case 16
    store.add_user("v", b"", False)
    store.grant_role("v", "r")
    store.delete_role("r")
    assert store.roles_of("u") == store.roles_of("v") == []
    store.add_role("r")  # no user has the new role of that name
    assert store.roles_of("u") == []


def test_root_role_is_reported_as_having_read_write_permission_on_all_keys(
    store: AuthStore,
) -> None:
    with pytest.raises(errors.RoleNotFound):
        store.permissions_of("root")
    store.add_role("root")
    store.grant_permission("root", permission(READ, b"x"))
    assert store.permissions_of("root") == [permission(READWRITE, b"", b"\x00")]


def test_auth_store_writes_the_same_database_records_as_etcd() -> None:
    """The tables hold authpb messages by name, and options are present even when empty (§1)."""
    tables = DictTables()
    store = make_store(tables)
    store.add_user("u", b"hash", False)
    store.add_user("n", b"ignored", True)
    store.add_role("r")
    store.grant_permission("r", permission(WRITE, b"k", b"l"))
    assert tables.tables["authUsers"][b"u"] == b"\x0a\x01u\x12\x04hash\x22\x00"
    assert tables.tables["authUsers"][b"n"] == b"\x0a\x01n\x22\x02\x08\x01"
    assert tables.tables["authRoles"][b"r"] == b"\x0a\x01r\x12\x08\x08\x01\x12\x01k\x1a\x01l"
    assert tables.tables["auth"] == {b"authRevision": (5).to_bytes(8, "big")}


def test_users_roles_and_permissions_survive_a_restart(store: AuthStore) -> None:
    """Permissions can be derived from the tables alone."""
    again = make_store(store._tables)  # type: ignore[arg-type]
    assert (again.is_enabled, again.revision) == (True, store.revision)
    assert again.user_names() == store.user_names() and again.role_names() == store.role_names()
    permissions = again.user_permissions(Identity("u", again.revision))
    assert permissions.allows(True, b"a1", b"") and not permissions.allows(True, b"c1", b"")


def test_password_change_keeps_a_stored_user_name_that_is_invalid_utf8() -> None:
    """etcd up to 3.6 accepted any bytes as a name."""
    tables = DictTables()
    user = auth_pb2.User(name=b"\xff\xfe")
    tables.put("authUsers", b"\xff\xfe", user.SerializeToString())
    store = make_store(tables)
    (name,) = store.user_names()
    store.change_password(name, b"h")
    assert list(tables.tables["authUsers"]) == [b"\xff\xfe"]


def test_password_change_keeps_the_no_password_option() -> None:
    # §1, "No-password users"; case 18.
    store = AuthSetup().store
    store.add_user("cert", b"", True)
    store.change_password("cert", b"hash")
    user = store.user("cert")
    assert user is not None and user.options.no_password and not user.password
    with pytest.raises(errors.AuthFailed):
        store.authenticate("cert", "p", 1)


def test_tokens_of_a_deleted_user_are_invalid() -> None:
    # spec/auth.md §4; cases 15, 17, 19
    tokens = SimpleTokens(300, FakeClock())
    setup = AuthSetup()
    store = setup.store
    store.tokens = tokens
    token = {name: store.authenticate(name, name, 8) for name in ("u", "root")}
    assert token["u"] == "u.7"
    store.change_password("u", b"new")
    with pytest.raises(errors.InvalidAuthToken):
        tokens.resolve("u.7", store.revision, 9)
    assert tokens.resolve("root.7", store.revision, 9) == Identity("root", store.revision)
    store.authenticate("u", "u", 9)
    store.delete_user("u")
    with pytest.raises(errors.InvalidAuthToken):
        tokens.resolve("u.8", store.revision, 9)
    store.disable()
    store.enable()
    with pytest.raises(errors.InvalidAuthToken):
        tokens.resolve("root.7", store.revision, 9)


def test_login_fails_while_auth_is_disabled() -> None:
    # spec/auth.md case 2
    store = make_store()
    store.add_user("u", b"", False)
    with pytest.raises(errors.AuthNotEnabled):
        store.authenticate("u", "p", 1)
    with pytest.raises(errors.AuthFailed):
        AuthSetup().store.authenticate("x", "p", 1)


def test_restoring_a_snapshot_invalidates_tokens_if_users_or_roles_changed() -> None:
    """The member may have missed an entry that invalidated a token (§7.1). Without changes, tokens
    stay valid."""
    tables, tokens = DictTables(), SimpleTokens(300, FakeClock())
    store = make_store(tables, tokens)
    store.add_user("root", b"", False)
    store.grant_role("root", "root")
    store.add_user("u", b"old", False)
    store.enable()
    store.authenticate("u", "u", 9)
    store.restore()
    assert tokens.resolve("u.8", store.revision, 9).username == "u"
    make_store(tables).change_password("u", b"new")  # elsewhere
    store.restore()
    with pytest.raises(errors.InvalidAuthToken):
        tokens.resolve("u.8", store.revision, 9)
