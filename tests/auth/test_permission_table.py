"""Every method with every identity: anonymous, a user, root (spec/auth.md §3).

The table is written from the specification, not from the server's rules. A method that is missing
in it fails the test.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from kvserver.auth.method_access import METHOD_ACCESS
from kvserver.errors import FatalError
from kvserver.proto import auth_pb2, election_pb2, rpc_pb2
from kvserver.rpc.access import Access
from kvserver.transport import Method
from tests.auth.fakes import AuthSetup
from tests.support.auth_session import METHODS, SHORT, AuthSession, Caller
from tests.support.servers import ServerProcess

OK, EMPTY, DENIED = "ok", "user name is empty", "permission denied"
AUTH_TEXTS = {EMPTY, DENIED, "invalid auth token", "revision of auth store is old"}
MINE, FOREIGN = b"a1", b"zz"
LEASE_OF_MINE, LEASE_OF_FOREIGN = 7001, 7002


@dataclass(frozen=True)
class Row:
    """The expected outcomes of a request for an anonymous client and for user u. Root never gets an
    access control error."""

    anonymous: str
    user: str
    request: dict[str, Any]
    note: str = ""


def watch(key: bytes) -> dict[str, Any]:
    return {"create_request": rpc_pb2.WatchCreateRequest(key=key)}


def put_op(key: bytes) -> rpc_pb2.RequestOp:
    return rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key))


PERMISSION = auth_pb2.Permission(key=b"x")
LEADER = election_pb2.LeaderKey(name=b"zz", key=b"zz/1", rev=1, lease=1)
TABLE: dict[str, list[Row]] = {
    "KV/Range": [Row(EMPTY, OK, {"key": MINE}), Row(EMPTY, DENIED, {"key": FOREIGN})],
    "KV/RangeStream": [Row(EMPTY, OK, {"key": MINE}), Row(EMPTY, DENIED, {"key": FOREIGN})],
    "KV/Put": [
        Row(EMPTY, OK, {"key": MINE}),
        Row(EMPTY, DENIED, {"key": FOREIGN}),
        Row(EMPTY, DENIED, {"key": MINE, "lease": LEASE_OF_FOREIGN}),
    ],
    "KV/DeleteRange": [Row(EMPTY, OK, {"key": MINE}), Row(EMPTY, DENIED, {"key": FOREIGN})],
    "KV/Txn": [
        Row(EMPTY, OK, {"success": [put_op(MINE)]}),
        Row(EMPTY, DENIED, {"success": [put_op(MINE)], "failure": [put_op(FOREIGN)]}),
        Row(OK, OK, {}),
    ],
    "KV/Compact": [Row(EMPTY, DENIED, {"revision": 1})],
    "Watch/Watch": [],  # refused in-band: test_auth_cases
    "Lease/LeaseGrant": [Row(EMPTY, OK, {"TTL": 60})],
    "Lease/LeaseRevoke": [
        Row(EMPTY, OK, {"ID": LEASE_OF_MINE}),
        Row(EMPTY, DENIED, {"ID": LEASE_OF_FOREIGN}),
    ],
    "Lease/LeaseKeepAlive": [
        Row(EMPTY, OK, {"ID": LEASE_OF_MINE}),
        Row(EMPTY, DENIED, {"ID": LEASE_OF_FOREIGN}),
        Row(EMPTY, OK, {"ID": 1}, "no such lease"),
    ],
    "Lease/LeaseTimeToLive": [
        Row(EMPTY, OK, {"ID": LEASE_OF_FOREIGN}),
        Row(EMPTY, OK, {"ID": LEASE_OF_MINE, "keys": True}),
        Row(EMPTY, DENIED, {"ID": LEASE_OF_FOREIGN, "keys": True}),
    ],
    "Lease/LeaseLeases": [Row(EMPTY, DENIED, {})],
    "Cluster/MemberList": [Row(EMPTY, OK, {})],
    "Cluster/MemberAdd": [Row(EMPTY, DENIED, {"peerURLs": ["nonsense"]})],
    "Cluster/MemberRemove": [Row(EMPTY, DENIED, {"ID": 1})],
    "Cluster/MemberUpdate": [Row(EMPTY, DENIED, {"ID": 1, "peerURLs": ["nonsense"]})],
    "Cluster/MemberPromote": [Row(EMPTY, DENIED, {"ID": 1})],
    "Maintenance/Status": [Row(EMPTY, OK, {})],
    "Maintenance/Alarm": [
        Row(EMPTY, OK, {"action": "GET"}),
        Row(EMPTY, DENIED, {"action": "DEACTIVATE", "memberID": 1, "alarm": "NOSPACE"}),
        Row(EMPTY, DENIED, {"action": "ACTIVATE", "memberID": 1, "alarm": "NONE"}),
    ],
    "Maintenance/Defragment": [Row(EMPTY, DENIED, {})],
    "Maintenance/Hash": [Row(EMPTY, DENIED, {})],
    "Maintenance/HashKV": [Row(EMPTY, DENIED, {})],
    "Maintenance/Snapshot": [Row(EMPTY, DENIED, {})],
    "Maintenance/MoveLeader": [Row(EMPTY, DENIED, {"targetID": 1})],
    "Maintenance/Downgrade": [Row(EMPTY, DENIED, {"action": "VALIDATE", "version": "3.6.0"})],
    "Auth/AuthEnable": [Row(EMPTY, DENIED, {})],
    "Auth/AuthDisable": [Row(EMPTY, DENIED, {})],
    "Auth/AuthStatus": [Row(OK, OK, {})],
    "Auth/Authenticate": [Row(OK, OK, {"name": "u", "password": "up"})],
    "Auth/UserAdd": [Row(EMPTY, DENIED, {"name": "new", "password": "p"})],
    "Auth/UserGet": [
        Row(EMPTY, OK, {"name": "u"}),
        Row(EMPTY, DENIED, {"name": "root"}),
        Row(EMPTY, DENIED, {"name": "nobody"}),
    ],
    "Auth/UserList": [Row(EMPTY, DENIED, {})],
    "Auth/UserDelete": [Row(EMPTY, DENIED, {"name": "u"})],
    "Auth/UserChangePassword": [
        Row(EMPTY, DENIED, {"name": "u", "password": "new"}),
        Row(EMPTY, DENIED, {"name": "u", "password": ""}),
    ],
    "Auth/UserGrantRole": [Row(EMPTY, DENIED, {"user": "u", "role": "root"})],
    "Auth/UserRevokeRole": [Row(EMPTY, DENIED, {"name": "u", "role": "r"})],
    "Auth/RoleAdd": [Row(EMPTY, DENIED, {"name": "new"})],
    "Auth/RoleGet": [
        Row(EMPTY, OK, {"role": "r"}),
        Row(EMPTY, DENIED, {"role": "root"}),
        Row(EMPTY, DENIED, {"role": "nothing"}),
    ],
    "Auth/RoleList": [Row(EMPTY, DENIED, {})],
    "Auth/RoleDelete": [Row(EMPTY, DENIED, {"role": "r"})],
    "Auth/RoleGrantPermission": [Row(EMPTY, DENIED, {"name": "r", "perm": PERMISSION})],
    "Auth/RoleRevokePermission": [
        Row(EMPTY, DENIED, {"role": "r", "key": b"a", "range_end": b"b"})
    ],
    "Lock/Lock": [Row(EMPTY, DENIED, {"name": FOREIGN, "lease": LEASE_OF_MINE})],
    "Lock/Unlock": [Row(EMPTY, DENIED, {"key": FOREIGN})],
    "Election/Campaign": [Row(EMPTY, DENIED, {"name": FOREIGN, "lease": LEASE_OF_MINE})],
    "Election/Proclaim": [Row(EMPTY, DENIED, {"leader": LEADER, "value": b"v"})],
    "Election/Leader": [Row(EMPTY, DENIED, {"name": FOREIGN})],
    "Election/Observe": [Row(EMPTY, DENIED, {"name": FOREIGN})],
    "Election/Resign": [Row(EMPTY, DENIED, {"leader": LEADER})],
}
ROWS = [(name, row) for name, rows in TABLE.items() for row in rows]
SLOW_FOR_ROOT = {"Election/Observe"}
"""Methods that only respond to root when there is something to observe."""


def test_permission_table_contains_every_rpc_method() -> None:
    assert set(TABLE) == set(SHORT)


def test_every_rpc_method_has_one_access_rule() -> None:
    assert set(METHODS) <= set(METHOD_ACCESS)


def test_rpc_method_without_an_access_rule_cannot_be_registered() -> None:
    access = Access(AuthSetup().checker, None, False, None)  # type: ignore[arg-type]
    methods = [Method(path, "unary", lambda call, body: b"", 1) for path in METHODS]
    access.require_rules(methods)
    methods.append(Method("/etcdserverpb.KV/Peek", "unary", lambda call, body: b"", 1))
    with pytest.raises(FatalError, match=r"without an auth rule: /etcdserverpb\.KV/Peek"):
        access.require_rules(methods)


@pytest.fixture
def callers(session: AuthSession) -> tuple[Caller, Caller, Caller]:
    for lease, key in ((LEASE_OF_MINE, MINE), (LEASE_OF_FOREIGN, FOREIGN)):
        session.anonymous("Lease/LeaseGrant", ID=lease, TTL=600)
        session.anonymous("KV/Put", key=key, lease=lease)
    root, user = session.enable()
    return session.anonymous, user, root


@pytest.mark.parametrize(
    ("name", "row"), ROWS, ids=[f"{name}-{number}" for number, (name, _) in enumerate(ROWS)]
)
def test_each_rpc_method_allows_or_denies_each_kind_of_caller_as_the_permission_table_says(
    callers: tuple[Caller, Caller, Caller], member: ServerProcess, name: str, row: Row
) -> None:
    anonymous, user, root = callers
    assert anonymous.outcome(name, **row.request) == row.anonymous
    assert user.outcome(name, **row.request) == row.user
    if name not in SLOW_FOR_ROOT:
        assert root.outcome(name, **row.request) not in AUTH_TEXTS


@pytest.mark.parametrize(
    ("name", "row"), ROWS, ids=[f"{name}-{number}" for number, (name, _) in enumerate(ROWS)]
)
def test_caller_with_an_invalid_token_can_call_only_public_rpc_methods(
    callers: tuple[Caller, Caller, Caller], session: AuthSession, name: str, row: Row
) -> None:
    caller = session.with_token("QwErTyUiOpAsDfGh.1")
    outcome = caller.outcome(name, **row.request)
    is_public = row.anonymous == OK and name != "KV/Txn"  # an empty one needs no user
    assert outcome == (OK if is_public else "invalid auth token")
