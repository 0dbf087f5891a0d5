"""The well-formed requests that cost the most when they are executed or applied."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from http.client import HTTPConnection
from typing import Any

from google.protobuf.json_format import MessageToJson
from google.protobuf.message import Message

from kvserver.http.gateway.bindings import PATHS
from kvserver.proto import (
    changes_pb2,
    clients_pb2,
    election_pb2,
    health_pb2,
    lock_pb2,
    reflection_pb2,
)
from kvserver.proto import rpc_pb2 as rpc
from tests.support.members.clusters import SECONDS_MAX
from tests.support.members.cost import (
    BUDGET_BYTES,
    LARGE,
    LARGE_KEYS,
    PREFIX,
    SMALL,
    SMALL_KEYS,
    Caller,
    Case,
    end_of,
    put_keys,
)

KV, LEASE, WATCH = "/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/etcdserverpb.Watch/Watch"
CLUSTER, MAINTENANCE = "/etcdserverpb.Cluster/", "/etcdserverpb.Maintenance/"
AUTH, LOCK, ELECTION = "/etcdserverpb.Auth/", "/v3lockpb.Lock/", "/v3electionpb.Election/"
CHANGES, CLIENTS = "/keydeckpb.Changes/", "/keydeckpb.Clients/"
HEALTH = "/grpc.health.v1.Health/"
SCRATCH, LEASED = PREFIX + b"scratch/", PREFIX + b"leased/"
ONE_LARGE = LARGE + b"000000"
LEASE_ID, SESSION_ID = 1, 2
TOO_MANY, REPEATS = "while other writes wait", "repeats too much data"
FIELDS = {
    rpc.RangeRequest: "request_range",
    rpc.PutRequest: "request_put",
    rpc.DeleteRangeRequest: "request_delete_range",
    rpc.TxnRequest: "request_txn",
}


def unary(
    path: str,
    name: str,
    request: Message,
    user: str = "reader",
    error: str = "",
    *,
    times: int = 1,
    prepare: Callable[[Caller], object] | None = None,
) -> Case:
    """A case that sends `request` so many `times` at once."""

    def send(caller: Caller) -> None:
        with ThreadPoolExecutor(times) as threads:
            list(threads.map(lambda _: len(caller.call(path, request)), range(times)))

    return Case(path, name, send, user, error, prepare)


def admin(path: str, request: Message, error: str = "") -> Case:
    return unary(path, "as root", request, "root", error)


def span(prefix: bytes) -> dict[str, Any]:
    return {"key": prefix, "range_end": end_of(prefix)}


def read(prefix: bytes, **options: Any) -> rpc.RangeRequest:
    return rpc.RangeRequest(**span(prefix), **options)


def txn(*success: Any, compare: Sequence[rpc.Compare] = ()) -> rpc.TxnRequest:
    return rpc.TxnRequest(compare=compare, success=[{FIELDS[type(op)]: op} for op in success])


def differs(**keys: Any) -> rpc.Compare:
    return rpc.Compare(**keys, target="VALUE", result="NOT_EQUAL", value=b"x")


def nested_puts() -> rpc.TxnRequest:
    puts = [rpc.PutRequest(key=b"%b%d" % (SCRATCH, number)) for number in range(12_000)]
    groups = [txn(*puts[first::400]) for first in range(400)]
    return txn(*[txn(*groups[first::20]) for first in range(20)])


def fill_scratch(root: Caller) -> None:
    put_keys(root, SCRATCH, SMALL_KEYS, b"")


def grant_leases(root: Caller) -> None:
    """Grant a lease with many keys, and one without."""
    for lease_id in (LEASE_ID, SESSION_ID):
        root.call(LEASE + "LeaseGrant", rpc.LeaseGrantRequest(ID=lease_id, TTL=3600))
    put_keys(root, LEASED, SMALL_KEYS, b"", LEASE_ID)


def once(prepare: Callable[[Caller], None]) -> Callable[[Caller], None]:
    done: set[int] = set()

    def prepare_once(root: Caller) -> None:
        if root.process.pid not in done:
            done.add(root.process.pid)
            prepare(root)

    return prepare_once


def watch(caller: Caller, watches: Sequence[dict[str, Any]]) -> Any:
    """Create the watches on one stream, and return it when all have been created or refused."""
    stream = caller.open(WATCH, [rpc.WatchRequest(create_request=fields) for fields in watches])
    for _ in watches:
        next(stream)
    return stream


def write_under_overlapping_watches(caller: Caller) -> None:
    watch(caller, [{"key": PREFIX, "range_end": b"/d/z%d" % number} for number in range(1500)])
    puts = [rpc.PutRequest(key=b"%b%d" % (SCRATCH, number)) for number in range(1800)]
    caller.call(KV + "Txn", txn(*[txn(*puts[first::18]) for first in range(18)]))


def observe_a_large_value(caller: Caller) -> None:
    for _ in range(200):
        next(caller.open(ELECTION + "Observe", [election_pb2.LeaderRequest(name=LARGE[:-1])]))


def wait_behind_a_large_value(caller: Caller) -> None:
    for _ in range(200):
        caller.open(LOCK + "Lock", [lock_pb2.LockRequest(name=LARGE[:-1], lease=SESSION_ID)])
        caller.call(KV + "Put", PUT)  # the waiter's transaction comes first


def watch_the_past(caller: Caller) -> None:
    """The history has the values that other cases have copied."""
    fields = {"key": PREFIX, "start_revision": 1, "prev_kv": True, "fragment": True}
    watches = [{**fields, "range_end": b"/d/z%d" % number} for number in range(50)]
    requests = [rpc.WatchRequest(create_request=fields) for fields in watches]
    caller.stream(WATCH, requests, len(watches) + (20 if caller.token else 0))


def grant_permissions(root: Caller) -> None:
    def grant(number: int) -> None:
        permission = {"permType": "READWRITE", "key": b"/other/%d" % number}
        request = rpc.AuthRoleGrantPermissionRequest(name="writer", perm=permission)
        root.call(AUTH + "RoleGrantPermission", request)

    with ThreadPoolExecutor(20) as threads:
        list(threads.map(grant, range(300)))


def compact(caller: Caller) -> None:
    status = rpc.StatusResponse.FromString(caller.call(MAINTENANCE + "Status", rpc.StatusRequest()))
    caller.call(
        KV + "Compact", rpc.CompactionRequest(revision=status.header.revision, physical=True)
    )


def reflection(version: str) -> Case:
    path = f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
    request = reflection_pb2.ServerReflectionRequest(file_containing_symbol="etcdserverpb.KV")
    return Case(
        path, version, lambda caller: caller.stream(path, [request] * 200, 200), "anonymous"
    )


def through_gateway(path: str) -> Case:
    """The gateway adds the conversion of the response, which can be large only for some paths."""
    large = {"kv/range": read(PREFIX), "kv/txn": txn(read(SMALL), read(LARGE))}.get(path)

    def send(caller: Caller) -> None:
        connection = HTTPConnection(caller.process.endpoint, timeout=SECONDS_MAX)
        caller.cleanup.callback(connection.close)
        body = "{}" if large is None else MessageToJson(large)
        connection.request("POST", f"/v3/{path}", body, {"Authorization": caller.token})
        response = connection.getresponse()
        assert response.read() and (large is None or response.status == 200)

    return Case(f"/v3/{path}", "through the gateway", send, None, only_user="reader")


PUT = rpc.PutRequest(key=PREFIX + b"x")
COPIES = [rpc.PutRequest(key=b"%b%06d" % (LARGE, n), ignore_value=True) for n in range(LARGE_KEYS)]
LEASED_PUTS = [rpc.PutRequest(key=b"%bx%d" % (LEASED, n), lease=LEASE_ID) for n in range(100)]
LEADER = election_pb2.LeaderKey(name=LARGE[:-1], key=ONE_LARGE, rev=1, lease=SESSION_ID)
LEASES = once(grant_leases)
NOBODY = "not found"

CASES = [
    unary(KV + "Range", "sorted by value", read(PREFIX, sort_target="VALUE", sort_order="DESCEND")),
    unary(
        KV + "Range",
        "many that sort large values and return one",
        read(LARGE, sort_target="CREATE", sort_order="ASCEND", limit=1, keys_only=True),
        times=30,
    ),
    Case(
        KV + "RangeStream",
        "sorted by value",
        lambda caller: caller.stream(KV + "RangeStream", [read(PREFIX, sort_target="VALUE")], None),
    ),
    replace(
        unary(
            KV + "Range",
            "many that sort large values",
            read(LARGE, sort_target="VALUE", keys_only=True),
            times=30,
        ),
        only_user="reader",
        held_bytes=BUDGET_BYTES,
    ),
    unary(KV + "Txn", "reads of all data", txn(*[read(LARGE)] * 128), error=REPEATS),
    replace(
        unary(
            KV + "Txn",
            "many with a put and reads",
            txn(PUT, *[rpc.RangeRequest(key=ONE_LARGE)] * 127),
            "writer",
            REPEATS,
            times=10,
        ),
        only_user="writer",
        held_bytes=BUDGET_BYTES,
    ),
    unary(KV + "Txn", "a put and reads", txn(PUT, *[read(LARGE)] * 127), "writer", REPEATS),
    unary(
        KV + "Txn",
        "nested reads of one value",
        txn(*[txn(*[rpc.RangeRequest(key=ONE_LARGE)] * 100)] * 18),
        error=REPEATS,
    ),
    unary(
        KV + "Txn",
        "a put and sorted reads",
        txn(PUT, *[read(SMALL, sort_target="VERSION", sort_order="ASCEND", limit=1)] * 9),
        "writer",
    ),
    replace(
        unary(KV + "Txn", "compares of ranges", txn(compare=[differs(**span(SMALL))] * 4)),
        only_user="reader",
    ),
    unary(
        KV + "Txn",
        "a put and compares of ranges",
        txn(PUT, compare=[differs(**span(SMALL))] * 32),
        "writer",
    ),
    unary(
        KV + "Txn",
        "a put and nested compares of ranges",
        txn(PUT, *[txn(compare=[differs(**span(SMALL))] * 100)] * 6),
        "writer",
        TOO_MANY,
    ),
    unary(
        KV + "Txn",
        "a put and nested compares of one value",
        txn(PUT, *[txn(compare=[differs(key=ONE_LARGE)] * 100)] * 15),
        "writer",
    ),
    unary(KV + "Txn", "the most nested puts", nested_puts(), "writer"),
    unary(
        KV + "Txn",
        "a put and a large deletion",
        txn(PUT, rpc.DeleteRangeRequest(**span(SCRATCH), prev_kv=True), read(SCRATCH)),
        "writer",
        prepare=fill_scratch,
    ),
    unary(
        KV + "Txn", "puts on a lease with many keys", txn(*LEASED_PUTS), "writer", prepare=LEASES
    ),
    unary(KV + "Txn", "many that copy all values", txn(*COPIES), "writer", times=12),
    unary(KV + "Put", "many that copy a value", COPIES[0], "writer", times=50),
    unary(
        KV + "DeleteRange",
        "many keys with their values",
        rpc.DeleteRangeRequest(**span(SCRATCH), prev_kv=True),
        "writer",
        prepare=fill_scratch,
    ),
    Case(WATCH, "a large revision, many ranges", write_under_overlapping_watches, "writer"),
    Case(WATCH, "many from the first revision", watch_the_past),
    unary(LEASE + "LeaseGrant", "many", rpc.LeaseGrantRequest(TTL=3600), times=20),
    unary(LEASE + "LeaseLeases", "all", rpc.LeaseLeasesRequest(), prepare=LEASES),
    unary(
        LEASE + "LeaseTimeToLive",
        "many keys",
        rpc.LeaseTimeToLiveRequest(ID=LEASE_ID, keys=True),
        times=200,
        prepare=LEASES,
    ),
    Case(
        LEASE + "LeaseKeepAlive",
        "many keys",
        lambda caller: caller.stream(
            LEASE + "LeaseKeepAlive", [rpc.LeaseKeepAliveRequest(ID=LEASE_ID)] * 500, 500
        ),
        "writer",
        prepare=LEASES,
    ),
    unary(ELECTION + "Leader", "many keys", election_pb2.LeaderRequest(name=PREFIX[:-1]), times=3),
    Case(
        ELECTION + "Observe",
        "many keys",
        lambda caller: caller.stream(
            ELECTION + "Observe", [election_pb2.LeaderRequest(name=PREFIX[:-1])], 1
        ),
    ),
    Case(ELECTION + "Observe", "many of a large value", observe_a_large_value),
    Case(LOCK + "Lock", "behind a large value", wait_behind_a_large_value, "writer", "", LEASES),
    unary(
        ELECTION + "Proclaim",
        "not the leader",
        election_pb2.ProclaimRequest(leader=LEADER),
        "writer",
        "not leader",
        prepare=LEASES,
    ),
    unary(
        ELECTION + "Resign", "not the leader", election_pb2.ResignRequest(leader=LEADER), "writer"
    ),
    unary(
        ELECTION + "Campaign",
        "the only candidate",
        election_pb2.CampaignRequest(name=PREFIX + b"election", lease=SESSION_ID),
        "writer",
        prepare=LEASES,
    ),
    unary(
        LOCK + "Lock",
        "many by its holder",
        lock_pb2.LockRequest(name=PREFIX + b"lock", lease=SESSION_ID),
        "writer",
        times=20,
        prepare=LEASES,
    ),
    unary(LOCK + "Unlock", "any key", lock_pb2.UnlockRequest(key=PUT.key), "writer"),
    unary(
        LEASE + "LeaseRevoke",
        "many keys",
        rpc.LeaseRevokeRequest(ID=LEASE_ID),
        "writer",
        prepare=LEASES,
    ),
    Case(AUTH + "RoleGrantPermission", "many for one role", grant_permissions, "root"),
    unary(AUTH + "RoleGet", "many permissions", rpc.AuthRoleGetRequest(role="writer"), "writer"),
    unary(AUTH + "UserGet", "the caller", rpc.AuthUserGetRequest(name="writer"), "writer"),
    unary(AUTH + "AuthStatus", "many", rpc.AuthStatusRequest(), "anonymous", times=20),
    unary(
        AUTH + "Authenticate",
        "a long password",
        rpc.AuthenticateRequest(name="root", password="x" * 1000),
        "anonymous",
        "authentication failed",
    ),
    admin(AUTH + "AuthEnable", rpc.AuthEnableRequest()),
    Case(
        AUTH + "AuthDisable",
        "refused",
        lambda c: c.call(AUTH + "AuthDisable", rpc.AuthDisableRequest()),
        None,
    ),
    admin(AUTH + "UserAdd", rpc.AuthUserAddRequest(name="u", password="x" * 70)),
    admin(AUTH + "UserChangePassword", rpc.AuthUserChangePasswordRequest(name="u", password="y")),
    admin(AUTH + "RoleAdd", rpc.AuthRoleAddRequest(name="r")),
    admin(AUTH + "UserGrantRole", rpc.AuthUserGrantRoleRequest(user="u", role="writer")),
    admin(AUTH + "UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name="u", role="writer")),
    admin(AUTH + "UserList", rpc.AuthUserListRequest()),
    admin(AUTH + "RoleList", rpc.AuthRoleListRequest()),
    admin(
        AUTH + "RoleRevokePermission",
        rpc.AuthRoleRevokePermissionRequest(role="writer", key=b"/other/0"),
    ),
    admin(AUTH + "RoleDelete", rpc.AuthRoleDeleteRequest(role="r")),
    admin(AUTH + "UserDelete", rpc.AuthUserDeleteRequest(name="u")),
    unary(CLUSTER + "MemberList", "linearizable", rpc.MemberListRequest(linearizable=True)),
    admin(CLUSTER + "MemberAdd", rpc.MemberAddRequest(peerURLs=["x"] * 300), "URLs are invalid"),
    admin(CLUSTER + "MemberUpdate", rpc.MemberUpdateRequest(ID=1, peerURLs=["http://x:1"]), NOBODY),
    admin(CLUSTER + "MemberRemove", rpc.MemberRemoveRequest(ID=1), NOBODY),
    admin(CLUSTER + "MemberPromote", rpc.MemberPromoteRequest(ID=1), NOBODY),
    unary(MAINTENANCE + "Status", "many", rpc.StatusRequest(), times=20),
    unary(MAINTENANCE + "Alarm", "many", rpc.AlarmRequest(), times=20),
    admin(MAINTENANCE + "MoveLeader", rpc.MoveLeaderRequest(targetID=1), "bad leader transferee"),
    admin(MAINTENANCE + "Downgrade", rpc.DowngradeRequest(version="1" * 999), "version format"),
    admin(MAINTENANCE + "Hash", rpc.HashRequest()),
    admin(MAINTENANCE + "HashKV", rpc.HashKVRequest()),
    Case(
        MAINTENANCE + "Snapshot",
        "as root",
        lambda caller: caller.stream(MAINTENANCE + "Snapshot", [rpc.SnapshotRequest()], 1),
        "root",
    ),
    admin(CHANGES + "Authors", changes_pb2.AuthorsRequest(revisions=range(500))),
    admin(CLIENTS + "List", clients_pb2.ClientsRequest()),
    admin(CLIENTS + "LastUse", clients_pb2.LastUseRequest()),
    admin(CLIENTS + "BusyKeys", clients_pb2.BusyKeysRequest(seconds=1)),
    admin(CLIENTS + "Disconnect", clients_pb2.DisconnectRequest(address="x"), "no client"),
    admin(CLIENTS + "CancelWatch", clients_pb2.CancelWatchRequest(address="x"), "no client"),
    unary(HEALTH + "Check", "many", health_pb2.HealthCheckRequest(), "anonymous", times=20),
    unary(HEALTH + "List", "not served", health_pb2.HealthCheckRequest(), "anonymous", "unknown"),
    *(reflection(version) for version in ("v1", "v1alpha")),
    *(through_gateway(path) for path in PATHS if path != "watch"),
    Case(KV + "Compact", "all history", compact, "root"),
    admin(MAINTENANCE + "Defragment", rpc.DefragmentRequest()),
]
