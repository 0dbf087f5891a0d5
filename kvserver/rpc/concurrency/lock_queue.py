"""The queue behind locks and elections (spec/concurrency.md §1).

Participants are keys under a prefix, each attached to its lease. Their order is that of their
create_revisions; the first one holds the lock or is the leader. Everything is done with ordinary
requests in the caller's name. A participant leaves the queue when its caller ends or its wait fails
(B5).

Differences from etcd: a caller that ends while its key is being created leaves no key; keys are
deleted in the name of their caller, so it works with authentication; a compaction doesn't end a
wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, closing, suppress
from typing import Any, NamedTuple

from google.protobuf.message import Message

from kvserver import errors
from kvserver.proto import rpc_pb2
from kvserver.rpc.concurrency.local_client import LocalClient
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.local_call import AnyCall
from kvserver.rpc.retries import REPEATED_TEXTS
from kvserver.transport import Method

SESSION_TTL_SECONDS = 60
"""The TTL of the lease that the server grants to a caller without one (B4)."""

_Compare = rpc_pb2.Compare
_Range = rpc_pb2.RangeRequest
Work = Callable[[Any, Any], Coroutine[Any, Any, Message]]


class Participant(NamedTuple):
    """A participant's place in the queue."""

    prefix: bytes
    key: bytes
    revision: int
    """The key's create_revision."""


def queue_prefix(name: bytes) -> bytes:
    return name + b"/"


def participant_key(name: bytes, lease_id: int) -> bytes:
    """Return the queue prefix plus the lease ID in signed, unpadded lower-case hex (B1)."""
    return b"%b/%b" % (name, f"{lease_id:x}".encode())


def oldest_participant(prefix: bytes, **bounds: Any) -> rpc_pb2.RangeRequest:
    """Build the request that reads the oldest participant (B2)."""
    return _ranked(prefix, _Range.ASCEND, **bounds)


def _ranked(prefix: bytes, order: Any, **bounds: Any) -> rpc_pb2.RangeRequest:
    end = prefix[:-1] + bytes((prefix[-1] + 1,))  # a queue's prefix ends in a slash
    return _Range(
        key=prefix,
        range_end=end,
        sort_order=order,
        sort_target=_Range.CREATE,
        limit=1,
        **bounds,
    )


def created_at(key: bytes, revision: int) -> rpc_pb2.Compare:
    """The condition that the key was created at `revision`; 0 means that it doesn't exist."""
    return _Compare(
        key=key, target=_Compare.CREATE, result=_Compare.EQUAL, create_revision=revision
    )


def read(request: rpc_pb2.RangeRequest) -> rpc_pb2.RequestOp:
    return rpc_pb2.RequestOp(request_range=request)


def put(key: bytes, value: bytes, lease_id: int) -> rpc_pb2.RequestOp:
    request = rpc_pb2.PutRequest(key=key, value=value, lease=lease_id)
    return rpc_pb2.RequestOp(request_put=request)


def deletion(participant: Participant) -> rpc_pb2.TxnRequest:
    """Build a transaction that deletes the participant's key, unless it was created again."""
    request = rpc_pb2.DeleteRangeRequest(key=participant.key)
    return rpc_pb2.TxnRequest(
        compare=[created_at(participant.key, participant.revision)],
        success=[rpc_pb2.RequestOp(request_delete_range=request)],
    )


class LockQueue:
    """Adds participants to queues, waits for their turn and removes them. Owner: the loop."""

    def __init__(self, client: LocalClient) -> None:
        self.client = client
        self._leaving: set[asyncio.Task[Any]] = set()

    async def session(self, call: AnyCall, lease_id: int) -> int:
        """Renew and return the caller's lease, or grant a new one if it has none (B4)."""
        if not lease_id:
            return await self.client.grant(call, SESSION_TTL_SECONDS)
        await self.client.renew(call, lease_id)
        return lease_id

    async def enter(
        self, call: AnyCall, participant: Participant, request: rpc_pb2.TxnRequest
    ) -> rpc_pb2.TxnResponse:
        """Run the transaction that creates the participant's key. If the caller ends meanwhile, the
        key is deleted again."""
        txn_task = asyncio.ensure_future(self.client.txn(call, request))
        try:
            return await asyncio.shield(txn_task)
        except asyncio.CancelledError:
            txn_task.add_done_callback(lambda done: self._undo(call, participant, done))
            raise

    def _undo(self, call: AnyCall, participant: Participant, txn_task: asyncio.Task[Any]) -> None:
        if txn_task.cancelled() or txn_task.exception() is not None:
            return
        response = txn_task.result()
        if response.succeeded:
            revision = response.header.revision
            self.leave(call, Participant(participant.prefix, participant.key, revision))

    @asynccontextmanager
    async def queued(
        self, call: AnyCall, participant: Participant, *, has_own_lease: bool
    ) -> AsyncIterator[None]:
        """Leave the queue if the block fails or is cancelled (B5)."""
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, errors.RequestError) and error.message in REPEATED_TEXTS:
                await self._leave_before_retry(call, participant, has_own_lease)
            else:
                self.leave(call, participant)
            raise

    async def _leave_before_retry(
        self, call: AnyCall, participant: Participant, has_own_lease: bool
    ) -> None:
        """Leave the queue before the client retries. If the key may remain and a retry might not
        find it again, raise an error that clients don't retry."""
        try:
            await self.client.clean_up(call, deletion(participant))
        except errors.RequestError as error:
            if not has_own_lease or error.message not in REPEATED_TEXTS:
                text = f"keydeck: the key may still be in the queue: {error.message}"
                raise errors.RequestError(text) from None

    async def wait(
        self, call: AnyCall, participant: Participant, *, serializable: bool = False
    ) -> None:
        """Return when no participant is before `participant`. Each waits for its direct predecessor
        only, and checks again when that one has left (B3).

        `serializable` saves the ReadIndex rounds for a caller that makes a linearizable read
        afterwards. This member has applied the creation of the key, so it knows all predecessors;
        if it lags, it only sees them leave later.
        """
        while True:
            bound = participant.revision - 1
            request = _ranked(participant.prefix, _Range.DESCEND, max_create_revision=bound)
            request.serializable = serializable
            response = await self.client.range_(call, request)
            if not response.kvs:
                return
            await self._wait_for_deletion(call, response.kvs[0].key, response.header.revision)

    async def _wait_for_deletion(self, call: AnyCall, key: bytes, revision: int) -> None:
        """Return when the key that existed at `revision` is deleted, or when a compaction makes
        that impossible to find out."""
        request = rpc_pb2.WatchCreateRequest(
            key=key, start_revision=revision + 1, filters=[rpc_pb2.WatchCreateRequest.NOPUT]
        )
        with closing(self.client.watch(call, request)) as watch:
            async for _ in watch:
                return

    def leave(self, call: AnyCall, participant: Participant) -> None:
        """Delete the key without waiting for it, even when the caller has gone."""
        task = asyncio.ensure_future(self._leave(call, participant))
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)

    async def _leave(self, call: AnyCall, participant: Participant) -> None:
        with suppress(errors.RequestError):  # the key is then deleted with its lease
            await self.client.clean_up(call, deletion(participant))


def task_method(
    path: str, interceptor: Interceptor, message: type[Message], work: Work, request_bytes_max: int
) -> Method:
    """Build a unary method that runs as a task. Errors of inner calls become UNKNOWN with their
    text (spec/wire-api.md §5.2); the interceptor's errors keep their code."""

    def begin(call: AnyCall, body: bytes) -> Any:
        return work(call, parse(message, body))

    intercepted: Callable[[AnyCall, bytes], Any] = interceptor.unary(begin)

    async def handler(call: AnyCall, body: bytes) -> bytes:
        coroutine = intercepted(call, body)
        try:
            response: Message = await coroutine
        except errors.RequestError as error:
            raise as_unknown(error) from None
        return response.SerializeToString()

    return Method(path, "unary", handler, request_bytes_max)


def as_unknown(error: errors.RequestError) -> errors.RequestError:
    return errors.RequestError(error.message, errors.Code.UNKNOWN)
