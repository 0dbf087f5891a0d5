"""Simulated clients that send one request at a time and record the responses."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from kvserver.errors import Code, RequestError
from kvserver.proto import election_pb2 as election
from kvserver.proto import lock_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.support.clients.outcomes import NEVER_SENT
from tests.support.clients.retries import Attempts
from tests.support.models.linearizability import Operation
from tests.support.sim.calls import Refused, call, range_stream
from tests.support.sim.loop import SimLoop
from tests.support.sim.network import Fabric
from tests.support.sim.world import World

KV = "/etcdserverpb.KV/"
LEASE = "/etcdserverpb.Lease/"
CLUSTER = "/etcdserverpb.Cluster/"
AUTH = "/etcdserverpb.Auth/"
LOCK = "/v3lockpb.Lock/"
ELECTION = "/v3electionpb.Election/"
SHORT_TIMEOUT_SHARE = 0.2
"""The fraction of writes with a short deadline, which may pass while the entry is being
replicated."""
ANSWERS: dict[type, tuple[str, Any]] = {
    lock_pb2.LockRequest: (LOCK + "Lock", lock_pb2.LockResponse),
    lock_pb2.UnlockRequest: (LOCK + "Unlock", lock_pb2.UnlockResponse),
    election.CampaignRequest: (ELECTION + "Campaign", election.CampaignResponse),
    election.ProclaimRequest: (ELECTION + "Proclaim", election.ProclaimResponse),
    election.LeaderRequest: (ELECTION + "Leader", election.LeaderResponse),
    election.ResignRequest: (ELECTION + "Resign", election.ResignResponse),
    rpc.PutRequest: (KV + "Put", rpc.PutResponse),
    rpc.RangeRequest: (KV + "Range", rpc.RangeResponse),
    rpc.DeleteRangeRequest: (KV + "DeleteRange", rpc.DeleteRangeResponse),
    rpc.TxnRequest: (KV + "Txn", rpc.TxnResponse),
    rpc.CompactionRequest: (KV + "Compact", rpc.CompactionResponse),
    rpc.LeaseGrantRequest: (LEASE + "LeaseGrant", rpc.LeaseGrantResponse),
    rpc.LeaseRevokeRequest: (LEASE + "LeaseRevoke", rpc.LeaseRevokeResponse),
    rpc.LeaseTimeToLiveRequest: (LEASE + "LeaseTimeToLive", rpc.LeaseTimeToLiveResponse),
    rpc.MemberAddRequest: (CLUSTER + "MemberAdd", rpc.MemberAddResponse),
    rpc.MemberRemoveRequest: (CLUSTER + "MemberRemove", rpc.MemberRemoveResponse),
    rpc.MemberPromoteRequest: (CLUSTER + "MemberPromote", rpc.MemberPromoteResponse),
    rpc.AuthEnableRequest: (AUTH + "AuthEnable", rpc.AuthEnableResponse),
    rpc.AuthenticateRequest: (AUTH + "Authenticate", rpc.AuthenticateResponse),
    rpc.AuthUserAddRequest: (AUTH + "UserAdd", rpc.AuthUserAddResponse),
    rpc.AuthUserDeleteRequest: (AUTH + "UserDelete", rpc.AuthUserDeleteResponse),
    rpc.AuthUserChangePasswordRequest: (
        AUTH + "UserChangePassword",
        rpc.AuthUserChangePasswordResponse,
    ),
    rpc.AuthUserGrantRoleRequest: (AUTH + "UserGrantRole", rpc.AuthUserGrantRoleResponse),
    rpc.AuthUserRevokeRoleRequest: (AUTH + "UserRevokeRole", rpc.AuthUserRevokeRoleResponse),
    rpc.AuthRoleAddRequest: (AUTH + "RoleAdd", rpc.AuthRoleAddResponse),
    rpc.AuthRoleDeleteRequest: (AUTH + "RoleDelete", rpc.AuthRoleDeleteResponse),
    rpc.AuthRoleGrantPermissionRequest: (
        AUTH + "RoleGrantPermission",
        rpc.AuthRoleGrantPermissionResponse,
    ),
    rpc.AuthRoleRevokePermissionRequest: (
        AUTH + "RoleRevokePermission",
        rpc.AuthRoleRevokePermissionResponse,
    ),
}


@dataclass
class History:
    """Requests and responses of all clients."""

    operations: list[Operation] = field(default_factory=list)
    acknowledged: int = 0
    repeated: int = 0
    """The number of retries."""


@dataclass(frozen=True)
class ClientContext:
    """The objects that all clients of a run share."""

    world: World
    fabric: Fabric
    loop: SimLoop
    history: History
    targets: Callable[[], list[str]] | None = None
    """Returns the names of the machines that clients may use."""
    has_range_streams: bool = False
    """Whether half of the lists use RangeStream."""


class Caller:
    """Base class of the simulated clients. If the context has `targets`, it retries calls on those
    members as etcd's Go client does."""

    def __init__(self, context: ClientContext, name: str) -> None:
        self.world = context.world
        self.fabric = context.fabric
        self.loop = context.loop
        self.name = name
        self.history = context.history
        self._targets = context.targets or list
        self._has_range_streams = context.has_range_streams
        self._repeats = context.targets is not None
        self.rng = context.world.rng(name)
        self.is_stopped = False
        self.timeout_seconds = 3.0
        self.token: str | None = None
        """The auth token. If None, the client uses root's certificate."""

    async def sign_in(self) -> bool:
        """Get a new token and return whether that succeeded."""
        raise NotImplementedError

    async def ask(self, target: str, request: Any) -> Any:
        """Send a request to `target`, with retries, and record all attempts as one operation.
        Returns the response or the last exception."""
        invoked, deadline = self.world.now, self.loop.time() + self.timeout_seconds
        endpoints = self._targets() or [target]
        attempts = Attempts(request, len(endpoints), has_password=bool(self.token))
        while True:
            outcome, label = await self._attempt(target, request, deadline)
            if not isinstance(outcome, Exception):
                self.history.acknowledged += 1
                operation = Operation(self.name, label, request, invoked, self.world.now, outcome)
                break
            is_repeated = attempts.repeats(*status_of(outcome)) and self._repeats
            if is_repeated and not isinstance(outcome, TimeoutError):
                await asyncio.sleep(attempts.backoff_seconds)
                has_token = not attempts.needs_token or await self.sign_in()
                if has_token and self.loop.time() < deadline:
                    self.history.repeated += 1
                    target = self.rng.choice([e for e in endpoints if e != target] or endpoints)
                    continue
            ended = self.world.now if attempts.is_refused else None
            operation = Operation(
                self.name, label, request, invoked, ended, None, ended is not None
            )
            break
        self.history.operations.append(operation)
        return outcome

    def _streams(self, request: Any) -> bool:
        return False

    async def _attempt(self, target: str, request: Any, deadline: float) -> tuple[Any, str]:
        """Send a request once. Returns the response or exception, and the label of the process that
        sent it."""
        path, kind = ANSWERS[type(request)]
        future: asyncio.Future[tuple[Any, str]] = self.loop.create_future()

        def settle(outcome: Any, label: str) -> None:
            if not future.done():
                future.set_result((outcome, label))

        self.world.trace(self.name, f"to {target}: {brief(request)}")
        route, body = (self.fabric, self.loop, self.name, target), request.SerializeToString()
        if self._streams(request):
            cancel = range_stream(*route, body, settle)
        else:
            cancel = call(*route, path, body, settle, self.token, deadline - self.loop.time())
        try:
            async with asyncio.timeout_at(deadline):
                outcome, label = await future
        except TimeoutError as late:
            cancel()
            outcome, label = late, target
        if isinstance(outcome, bytes):
            outcome = kind.FromString(outcome)
        shown = repr(outcome) if isinstance(outcome, Exception) else brief(outcome)
        self.world.trace(self.name, f"{label} answers: {shown}")
        return outcome, label


def status_of(failure: Exception) -> tuple[str, str]:
    """Return the status name and message that a gRPC client would see for this failure."""
    if isinstance(failure, RequestError):
        return Code(failure.code).name, failure.message
    if isinstance(failure, TimeoutError):
        return "DEADLINE_EXCEEDED", "context deadline exceeded"
    return "UNAVAILABLE", NEVER_SENT if isinstance(failure, Refused) else "connection reset"


def brief(message: Any) -> str:
    text = " ".join(str(message).split())
    return f"{type(message).__name__}({text[:160]})"


class Client(Caller):
    """Sends random puts, deletes, transactions and reads on a few keys, and sometimes switches
    members."""

    def __init__(self, context: ClientContext, name: str, pause_seconds: float, keys: int) -> None:
        super().__init__(context, name)
        self._pause_seconds = pause_seconds
        self._keys = [b"k%d" % number for number in range(keys)]
        self._count = 0
        self._seen: dict[bytes, int] = {}
        """The last known mod revision of each key."""
        self._revision = 1
        self.leases: list[int] = []
        """Leases of other clients, to attach keys to."""
        self._acts: list[tuple[float, Callable[[random.Random], Any]]] = [
            (0.30, self._put),
            (0.06, self._delete),
            (0.14, self._compare_and_swap),
            (0.06, self._batch),
            (0.22, self._get),
            (0.12, self._get_local),
            (0.06, self._read_txn),
            (0.04, self._compact),
        ]

    async def run(self) -> None:
        target = self.rng.choice(self._targets())
        while not self.is_stopped:
            await asyncio.sleep(self.rng.expovariate(1 / self._pause_seconds))
            if self.is_stopped:
                return
            request = self._next()
            is_read = isinstance(request, rpc.RangeRequest)
            is_short = not is_read and self.rng.random() < SHORT_TIMEOUT_SHARE
            self.timeout_seconds = self.rng.choice((0.02, 0.2, 1.0)) if is_short else 3.0
            if isinstance(request, rpc.DeleteRangeRequest) and request.range_end:
                # Writes that directly follow a long deletion make watch streams hold back their
                # output.
                for _ in range(2):
                    self.loop.create_task(self.ask(target, self._put(self.rng)))
            answer = await self.ask(target, request)
            if isinstance(answer, Exception):
                await asyncio.sleep(self.rng.uniform(0, 0.2))
                target = self.rng.choice(self._targets())
            else:
                self._learn(answer)
                if self.rng.random() < 0.1:
                    target = self.rng.choice(self._targets())

    def _streams(self, request: Any) -> bool:
        is_list = isinstance(request, rpc.RangeRequest) and bool(request.range_end)
        return is_list and self._has_range_streams and self.rng.random() < 0.5

    def _next(self) -> Any:
        pick = self.rng.random()
        for share, act in self._acts:
            if pick < share:
                return act(self.rng)
            pick -= share
        return self._put(self.rng)

    def _learn(self, answer: Any) -> None:
        self._revision = max(self._revision, answer.header.revision)
        if isinstance(answer, rpc.RangeResponse):
            for kv in answer.kvs:
                self._seen[kv.key] = kv.mod_revision

    def _value(self) -> bytes:
        self._count += 1
        return b"%s.%d" % (self.name.encode(), self._count)

    def _put(self, rng: random.Random) -> Any:
        lease = rng.choice(self.leases) if self.leases and rng.random() < 0.2 else 0
        return rpc.PutRequest(
            key=rng.choice(self._keys),
            value=self._value(),
            lease=lease,
            prev_kv=rng.random() < 0.2,
        )

    def _delete(self, rng: random.Random) -> Any:
        key = rng.choice(self._keys)
        end = rng.choice((b"", b"", b"", key + b"\xff", b"l"))
        return rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=rng.random() < 0.3)

    def _compare_and_swap(self, rng: random.Random) -> Any:
        key = rng.choice(self._keys)
        compare = rpc.Compare(
            key=key,
            target=rpc.Compare.MOD,
            result=rpc.Compare.EQUAL,
            mod_revision=self._seen.get(key, 0),
        )
        put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=self._value()))
        read = rpc.RequestOp(request_range=rpc.RangeRequest(key=key))
        return rpc.TxnRequest(compare=[compare], success=[put, read], failure=[read])

    def _batch(self, rng: random.Random) -> Any:
        keys = rng.sample(self._keys, min(3, len(self._keys)))
        ops = [
            rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=self._value())) for key in keys
        ]
        if rng.random() < 0.3:
            ops[-1] = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=keys[-1]))
        return rpc.TxnRequest(success=ops)

    def _get(self, rng: random.Random) -> Any:
        if rng.random() < 0.3:
            return rpc.RangeRequest(key=b"k", range_end=b"l", limit=rng.choice((0, 0, 3)))
        return rpc.RangeRequest(key=rng.choice(self._keys))

    def _get_local(self, rng: random.Random) -> Any:
        request = self._get(rng)
        request.serializable = True
        return request

    def _read_txn(self, rng: random.Random) -> Any:
        keys = rng.sample(self._keys, min(2, len(self._keys)))
        ops = [rpc.RequestOp(request_range=rpc.RangeRequest(key=key)) for key in keys]
        return rpc.TxnRequest(success=ops)

    def _compact(self, rng: random.Random) -> Any:
        revision = max(1, self._revision - rng.randint(0, 40))
        return rpc.CompactionRequest(revision=revision, physical=rng.random() < 0.2)
