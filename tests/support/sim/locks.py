"""Clients of the Lock and Election services, whose responses are compared with the true history
(spec/concurrency.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any

from kvserver.proto import election_pb2 as election
from kvserver.proto import kv_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.support.models.linearizability import Operation, Start
from tests.support.models.linearizability.timeline import Timeline, as_records
from tests.support.models.watch_checks import Truth
from tests.support.sim.calls import StreamPipe
from tests.support.sim.clients import ELECTION, Caller, ClientContext, History
from tests.support.sim.invariants import Invariants

LOCK_NAME, ELECTION_NAME = b"mutex", b"vote"


class Contender(Caller):
    """A client that briefly holds the lock or leads the election, each time with a new lease."""

    def __init__(self, context: ClientContext, name: str, invariants: Invariants) -> None:
        super().__init__(context, name)
        self.elected: list[tuple[election.LeaderKey, int]] = []
        """Successful campaigns, each with the cluster's revision when the response arrived."""
        self.observed: list[kv_pb2.KeyValue] = []
        self._invariants = invariants

    async def run(self) -> None:
        while not self.is_stopped:
            await asyncio.sleep(self.rng.uniform(0.05, 0.8))
            lease = await self._ask(rpc.LeaseGrantRequest(TTL=self.rng.choice((2, 3))))
            if isinstance(lease, rpc.LeaseGrantResponse):
                await self.rng.choice((self._lock, self._lead))(lease.ID)

    async def _ask(self, request: Any) -> Any:
        self.timeout_seconds = self.rng.choice((0.3, 3.0, 3.0, 3.0))
        return await self.ask(self.rng.choice(self._targets()), request)

    def _may_write(self, key: bytes, value: bytes, lease: int, *, may_delete: bool) -> None:
        """Record the writes that the service may make for a call, each at most once."""
        requests: list[Any] = [rpc.PutRequest(key=key, value=value, lease=lease)]
        requests += [rpc.DeleteRangeRequest(key=key)] * may_delete
        self.history.operations += [
            Operation(self.name, "", request, self.world.now) for request in requests
        ]

    async def _holds_for_a_while(self) -> bool:
        """Hold for a while. Returns whether to release explicitly instead of letting the lease
        expire."""
        await asyncio.sleep(self.rng.expovariate(1 / 0.4))
        return self.rng.random() < 0.9

    async def _lock(self, lease: int) -> None:
        self._may_write(b"%b/%x" % (LOCK_NAME, lease), b"", lease, may_delete=True)
        held = await self._ask(lock_pb2.LockRequest(name=LOCK_NAME, lease=lease))
        if isinstance(held, lock_pb2.LockResponse) and await self._holds_for_a_while():
            await self._ask(lock_pb2.UnlockRequest(key=held.key))

    async def _lead(self, lease: int) -> None:
        key = b"%b/%x" % (ELECTION_NAME, lease)
        self._may_write(key, b"first", lease, may_delete=True)
        pipe = self._observe()
        request = election.CampaignRequest(name=ELECTION_NAME, lease=lease, value=b"first")
        won = await self._ask(request)
        if isinstance(won, election.CampaignResponse):
            self.elected.append((won.leader, self._invariants.revision))
            self._may_write(key, b"second", lease, may_delete=False)
            await self._ask(election.ProclaimRequest(leader=won.leader, value=b"second"))
            if await self._holds_for_a_while():
                await self._ask(election.ResignRequest(leader=won.leader))
        await self._ask(election.LeaderRequest(name=ELECTION_NAME))
        pipe.close()

    def _observe(self) -> StreamPipe:
        pipe = StreamPipe(
            self.fabric,
            self.loop,
            self.name,
            self.rng.choice(self._targets()),
            ELECTION + "Observe",
            lambda body: self.observed.append(election.LeaderResponse.FromString(body).kv),
            lambda reason: None,
        )
        pipe.send(election.LeaderRequest(name=ELECTION_NAME).SerializeToString())
        return pipe


def queue_faults(
    contenders: Sequence[Contender], history: History, start: Start, truth: Truth
) -> Iterator[str]:
    """Report responses that contradict the wait queue of the lock or the election."""
    timeline = Timeline(start)
    leaders = []
    for revision in sorted(truth):
        if revision > start.revision:
            timeline.append(as_records(truth[revision]))
            if any(event.kv.key.startswith(ELECTION_NAME) for event in truth[revision]):
                leaders += _queue(timeline, ELECTION_NAME, revision)[:1]
    for operation in history.operations:
        if operation.is_acknowledged and not _is_true(operation, timeline):
            yield f"the response contradicts the queue: {operation}"
    for contender in contenders:
        for leader, revision in contender.elected:
            queue = _queue(timeline, ELECTION_NAME, revision)
            if queue and queue[0].create_revision < leader.rev:
                yield f"{leader.key!r} was elected with {queue[0].key!r} before it in the queue"
        for kv in contender.observed:
            if kv not in leaders:
                yield f"{contender.name} observed {kv.key!r}={kv.value!r}, which never led"


def _is_true(operation: Operation, timeline: Timeline) -> bool:
    request, response, revision = operation.request, operation.response, operation.revision
    match request:
        case lock_pb2.LockRequest():
            return [kv.key for kv in _queue(timeline, LOCK_NAME, revision)[:1]] == [response.key]
        case lock_pb2.UnlockRequest():
            return all(kv.key != request.key for kv in _queue(timeline, LOCK_NAME, revision))
        case election.LeaderRequest():
            return _queue(timeline, ELECTION_NAME, revision)[:1] == [response.kv]
        case election.ProclaimRequest():
            written = request.leader.key, request.value, revision
            queue = _queue(timeline, ELECTION_NAME, revision)
            return written in [(kv.key, kv.value, kv.mod_revision) for kv in queue]
        case election.ResignRequest():
            queue = _queue(timeline, ELECTION_NAME, revision)
            return all(kv.key != request.leader.key for kv in queue)
    return True


def _queue(timeline: Timeline, name: bytes, revision: int) -> list[kv_pb2.KeyValue]:
    records = timeline.records_of([(name + b"/", name + b"0")], revision, all_of=False)
    return sorted((r.kv for r in records if r.kv is not None), key=lambda kv: kv.create_revision)
