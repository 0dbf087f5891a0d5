"""Helpers for fuzzing the API: choose a method, build a request, and fill a member with data."""

from __future__ import annotations

from google.protobuf.descriptor import Descriptor

from kvserver.proto import (
    auth_pb2,
    changes_pb2,
    clients_pb2,
    election_pb2,
    health_pb2,
    lock_pb2,
    reflection_pb2,
    rpc_pb2,
)
from kvserver.proto import rpc_pb2 as rpc
from tests.fuzz.choices import Choices, Known, field
from tests.fuzz.member import Member

FILES = (rpc_pb2, lock_pb2, election_pb2, health_pb2, changes_pb2, clients_pb2, reflection_pb2)
METHODS = {
    f"/{service.full_name}/{method.name}": method
    for file in FILES
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
COMMON = [path for path in METHODS if path.startswith(("/etcdserverpb.KV", "/etcdserverpb.Watch"))]
KNOWN: Known = {
    "key": (b"a", b"b", b"a/1", b"\0"),
    "name": ("a", "user", "role", "root"),
    "user": ("user", "root"),
    "role": ("role", "root"),
    "password": ("password",),
    "ID": (1, 2),
    "lease": (0, 0, 1, 2),
    "TTL": (100, 1),
    "peerURLs": ("http://m1:2380", "http://m3:2380"),
    "version": ("3.6", "3.6.0"),
    "file_containing_symbol": ("etcdserverpb.KV", "mvccpb.Event"),
}
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


def choose_method(choose: Choices) -> str:
    return choose.one_of(COMMON if choose.one_in(3) else list(METHODS))


def known_values(member: Member) -> Known:
    ids = [peer.id for peer in member.core.state.membership.members()]
    return {**KNOWN, "ID": (1, 2, 1, 2, *ids), "memberID": (0, *ids), "targetID": (0, *ids)}


def request(choose: Choices, kind: Descriptor, known: Known, *, is_valid: bool = False) -> bytes:
    body = choose.message(kind, known, is_valid=is_valid)
    if kind is rpc.TxnRequest.DESCRIPTOR and choose.one_in(4):
        if choose.one_in(2):
            body = field(2, field(2, field(1, b"a") + field(2, choose.blob())))
        for _ in range(choose.one_of((1, 28, 29, 30, 50, 120))):  # around the depth limits
            body = field(2, field(4, body))
    return body


def inflated(choose: Choices, body: bytes) -> bytes:
    """Add a short field so often that the request is large, but compresses to almost nothing."""
    short = field(choose.one_of((1, 2, 3, 15)), choose.one_of((0, b"")))
    many = short * choose.one_of((30_000, 60_000, 300_000))
    if choose.one_in(2):
        many = field(choose.one_of((1, 2)), many)
    return body + many + field(15, choose.one_of((b"", b"\xff" * 10)))


async def fill(member: Member) -> None:
    """Write keys with a history, leases, users and roles. Authentication stays disabled."""
    for number in (1, 2):
        await member.ask("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=number, TTL=100))
    for key, lease in ((b"a", 0), (b"b", 0), (b"a/1", 1), (b"a", 2)):
        await member.ask("KV/Put", rpc.PutRequest(key=key, value=b"v", lease=lease))
    await member.ask("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"b"))
    for user, role in (("root", "root"), ("user", "role")):
        await member.ask("Auth/UserAdd", rpc.AuthUserAddRequest(name=user, password="password"))
        await member.ask("Auth/RoleAdd", rpc.AuthRoleAddRequest(name=role))
        await member.ask("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role=role))
    permission = auth_pb2.Permission(permType="READWRITE", key=b"a", range_end=b"b")
    grant = rpc.AuthRoleGrantPermissionRequest(name="role", perm=permission)
    await member.ask("Auth/RoleGrantPermission", grant)


async def log_in(member: Member, user: str) -> None:
    """Log in as this user and, if that succeeds, send the token with all further calls."""
    login = rpc.AuthenticateRequest(name=user, password="password")
    answer = await member.call("/etcdserverpb.Auth/Authenticate", login)
    member.token = "".join(rpc.AuthenticateResponse.FromString(b).token for b in answer.bodies)


async def read_everything(member: Member) -> None:
    """Call every RPC that reads stored data, ignoring errors."""
    await log_in(member, "root")
    first = min(max(member.core.state.store.compact_revision, 1), 2**62)
    watch = rpc.WatchCreateRequest(**EVERYTHING, start_revision=first, prev_kv=True)
    for name, body in (
        ("Watch/Watch", rpc.WatchRequest(create_request=watch)),
        ("KV/Range", rpc.RangeRequest(**EVERYTHING, sort_target="VALUE", min_mod_revision=1)),
        ("KV/Range", rpc.RangeRequest(**EVERYTHING, revision=first + 1, keys_only=True)),
        ("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=1, keys=True)),
        ("Auth/UserGet", rpc.AuthUserGetRequest(name="user")),
        ("Auth/RoleGet", rpc.AuthRoleGetRequest(role="role")),
    ):
        await member.call(f"/etcdserverpb.{name}", body, seconds=0.02)
    for name in (
        *("Lease/LeaseLeases", "Auth/UserList", "Auth/RoleList", "Auth/AuthStatus"),
        *("Cluster/MemberList", "Maintenance/Alarm", "Maintenance/Status", "Maintenance/HashKV"),
        "Maintenance/Snapshot",
    ):
        await member.call(f"/etcdserverpb.{name}", b"", seconds=0.02)
