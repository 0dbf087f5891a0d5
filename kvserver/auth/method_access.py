"""Defines who may call each RPC method, as in the newest etcd (spec/auth.md §3).

An RPC method without an access rule can't be registered."""

from __future__ import annotations

from enum import Enum

_KV = "/etcdserverpb.KV/"
_LEASE = "/etcdserverpb.Lease/"
_CLUSTER = "/etcdserverpb.Cluster/"
_MAINTENANCE = "/etcdserverpb.Maintenance/"
_AUTH = "/etcdserverpb.Auth/"
_LOCK = "/v3lockpb.Lock/"
_ELECTION = "/v3electionpb.Election/"


class MethodAccess(Enum):
    """What an RPC method requires of its caller while authentication is enabled."""

    OPEN = "credentials are ignored"
    USER = "any user, checked before the handler"
    ADMIN = "a user with role root, checked before the handler"
    REQUEST = "checked by the handler, depending on the request"
    APPLY = "checked when the entry is applied, by the identity in its header"
    INNER = "checked by the KV and Lease calls that the handler makes as the caller"


METHOD_ACCESS: dict[str, MethodAccess] = {
    _KV + "Range": MethodAccess.REQUEST,
    _KV + "RangeStream": MethodAccess.REQUEST,
    _KV + "Put": MethodAccess.APPLY,
    _KV + "DeleteRange": MethodAccess.APPLY,
    _KV + "Txn": MethodAccess.APPLY,
    _KV + "Compact": MethodAccess.ADMIN,
    "/etcdserverpb.Watch/Watch": MethodAccess.REQUEST,
    _LEASE + "LeaseGrant": MethodAccess.REQUEST,
    _LEASE + "LeaseRevoke": MethodAccess.USER,
    _LEASE + "LeaseKeepAlive": MethodAccess.REQUEST,
    _LEASE + "LeaseTimeToLive": MethodAccess.USER,
    _LEASE + "LeaseLeases": MethodAccess.USER,
    _CLUSTER + "MemberList": MethodAccess.USER,
    _CLUSTER + "MemberAdd": MethodAccess.ADMIN,
    _CLUSTER + "MemberRemove": MethodAccess.ADMIN,
    _CLUSTER + "MemberUpdate": MethodAccess.ADMIN,
    _CLUSTER + "MemberPromote": MethodAccess.ADMIN,
    _MAINTENANCE + "Status": MethodAccess.USER,
    _MAINTENANCE + "Alarm": MethodAccess.USER,
    _MAINTENANCE + "Defragment": MethodAccess.ADMIN,
    _MAINTENANCE + "Hash": MethodAccess.ADMIN,
    _MAINTENANCE + "HashKV": MethodAccess.ADMIN,
    _MAINTENANCE + "Snapshot": MethodAccess.ADMIN,
    _MAINTENANCE + "MoveLeader": MethodAccess.ADMIN,
    _MAINTENANCE + "Downgrade": MethodAccess.ADMIN,
    _AUTH + "AuthEnable": MethodAccess.APPLY,
    _AUTH + "AuthDisable": MethodAccess.APPLY,
    _AUTH + "AuthStatus": MethodAccess.OPEN,
    _AUTH + "Authenticate": MethodAccess.OPEN,
    _AUTH + "UserAdd": MethodAccess.APPLY,
    _AUTH + "UserGet": MethodAccess.REQUEST,
    _AUTH + "UserList": MethodAccess.REQUEST,
    _AUTH + "UserDelete": MethodAccess.APPLY,
    _AUTH + "UserChangePassword": MethodAccess.APPLY,
    _AUTH + "UserGrantRole": MethodAccess.APPLY,
    _AUTH + "UserRevokeRole": MethodAccess.APPLY,
    _AUTH + "RoleAdd": MethodAccess.APPLY,
    _AUTH + "RoleGet": MethodAccess.REQUEST,
    _AUTH + "RoleList": MethodAccess.REQUEST,
    _AUTH + "RoleDelete": MethodAccess.APPLY,
    _AUTH + "RoleGrantPermission": MethodAccess.APPLY,
    _AUTH + "RoleRevokePermission": MethodAccess.APPLY,
    _LOCK + "Lock": MethodAccess.INNER,
    _LOCK + "Unlock": MethodAccess.INNER,
    _ELECTION + "Campaign": MethodAccess.INNER,
    _ELECTION + "Proclaim": MethodAccess.INNER,
    _ELECTION + "Leader": MethodAccess.INNER,
    _ELECTION + "Observe": MethodAccess.INNER,
    _ELECTION + "Resign": MethodAccess.INNER,
    "/keydeckpb.Changes/Authors": MethodAccess.USER,
    "/keydeckpb.Clients/List": MethodAccess.ADMIN,
    "/keydeckpb.Clients/BusyKeys": MethodAccess.ADMIN,
    "/keydeckpb.Clients/Disconnect": MethodAccess.ADMIN,
    "/keydeckpb.Clients/CancelWatch": MethodAccess.ADMIN,
    "/keydeckpb.Clients/LastUse": MethodAccess.ADMIN,
    "/grpc.health.v1.Health/Check": MethodAccess.OPEN,
    "/grpc.health.v1.Health/Watch": MethodAccess.OPEN,
    "/grpc.health.v1.Health/List": MethodAccess.OPEN,
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": MethodAccess.OPEN,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": MethodAccess.OPEN,
}
