"""Every auth operation of the log, from request to response body (spec/raft-wire.md §3)."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver import errors
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import Kind
from kvserver.auth.identity import NOBODY, Identity
from kvserver.proto import internal_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.auth.fakes import AuthSetup, permission

STEPS: list[tuple[Kind, Any, Any]] = [
    (Kind.AUTH_USER_ADD, rpc.AuthUserAddRequest(name="n", hashedPassword="aGFzaA=="), None),
    (Kind.AUTH_USER_LIST, rpc.AuthUserListRequest(), rpc.AuthUserListResponse(users=["n"])),
    (Kind.AUTH_ROLE_ADD, rpc.AuthRoleAddRequest(name="s"), None),
    (Kind.AUTH_ROLE_LIST, rpc.AuthRoleListRequest(), rpc.AuthRoleListResponse(roles=["s"])),
    (Kind.AUTH_USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="n", role="s"), None),
    (
        Kind.AUTH_USER_GET,
        rpc.AuthUserGetRequest(name="n"),
        rpc.AuthUserGetResponse(roles=["s"]),
    ),
    (
        Kind.AUTH_ROLE_GRANT_PERMISSION,
        rpc.AuthRoleGrantPermissionRequest(name="s", perm=permission(2, b"k", b"l")),
        None,
    ),
    (
        Kind.AUTH_ROLE_GET,
        rpc.AuthRoleGetRequest(role="s"),
        rpc.AuthRoleGetResponse(perm=[permission(2, b"k", b"l")]),
    ),
    (
        Kind.AUTH_ROLE_REVOKE_PERMISSION,
        rpc.AuthRoleRevokePermissionRequest(role="s", key=b"k", range_end=b"l"),
        None,
    ),
    (Kind.AUTH_ROLE_GET, rpc.AuthRoleGetRequest(role="s"), rpc.AuthRoleGetResponse()),
    (
        Kind.AUTH_USER_CHANGE_PASSWORD,
        rpc.AuthUserChangePasswordRequest(name="n", hashedPassword="bmV1"),
        None,
    ),
    (Kind.AUTH_USER_ADD, rpc.AuthUserAddRequest(name="root"), None),
    (Kind.AUTH_USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="root", role="root"), None),
    (Kind.AUTH_ENABLE, rpc.AuthEnableRequest(), None),
    (
        Kind.AUTH_STATUS,
        rpc.AuthStatusRequest(),
        rpc.AuthStatusResponse(enabled=True, authRevision=9),
    ),
    (
        Kind.AUTHENTICATE,
        internal_pb2.InternalAuthenticateRequest(name="n", simple_token="letters"),
        rpc.AuthenticateResponse(token="letters.76"),
    ),
    (Kind.AUTH_USER_REVOKE_ROLE, rpc.AuthUserRevokeRoleRequest(name="n", role="s"), None),
    (Kind.AUTH_ROLE_DELETE, rpc.AuthRoleDeleteRequest(role="s"), None),
    (Kind.AUTH_USER_DELETE, rpc.AuthUserDeleteRequest(name="n"), None),
    (Kind.AUTH_DISABLE, rpc.AuthDisableRequest(), None),
    (
        Kind.AUTH_STATUS,
        rpc.AuthStatusRequest(),
        rpc.AuthStatusResponse(authRevision=13),
    ),
]


def empty_applier() -> AuthApplier:
    setup = AuthSetup()
    store = setup.store
    store.disable()
    for name in store.user_names():
        store.delete_user(name)
    store.delete_role("r")
    store._set_revision(1)
    return AuthApplier(store, setup.checker)


def test_every_kind_of_auth_entry_is_applied_with_the_expected_response() -> None:
    applier = empty_applier()
    for kind, request, response in STEPS:
        body = applier.apply(kind, request, 77, 0.0)
        assert body == (b"" if response is None else response.SerializeToString()), kind
    assert {kind for kind in Kind if 1000 <= kind < 1300} == {kind for kind, _, _ in STEPS}


def test_read_only_auth_requests_check_the_callers_permissions() -> None:
    setup = AuthSetup()
    applier = AuthApplier(setup.store, setup.checker)
    request = rpc.AuthUserGetRequest(name="u")
    assert applier.answer(Kind.AUTH_USER_GET, request, setup.identity("u"))
    with pytest.raises(errors.UserEmpty):
        applier.answer(Kind.AUTH_USER_GET, request, NOBODY)
    with pytest.raises(errors.PermissionDenied):
        applier.answer(Kind.AUTH_USER_LIST, rpc.AuthUserListRequest(), Identity("u", 99))
    setup.store.disable()
    assert applier.answer(Kind.AUTH_USER_LIST, rpc.AuthUserListRequest(), NOBODY)
