"""A request for every method, and who may send it (spec/auth.md §3).

The table is written from the specification, not from the server's rules."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from kvserver.proto import auth_pb2, election_pb2, rpc_pb2

OK, EMPTY, DENIED = "ok", "user name is empty", "permission denied"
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
