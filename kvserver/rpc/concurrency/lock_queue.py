"""The waiting queue of a lock or an election (spec/concurrency.md §1).

A participant is a client that has called Lock or Campaign. It goes through these steps:

1. It creates the key `<name>/<lease ID>`, attached to its lease.
2. It waits until all keys under `<name>/` with a lower create_revision are deleted.
3. It now holds the lock or is the leader, until its own key is deleted.

Keys are written with ordinary requests, as the calling user. If the call is cancelled or the wait
fails, the key is deleted again. `_cleanup_txn` describes the one exception.

Differences from etcd:

- The key is also deleted if the call is cancelled during step 1.
- The deletion also works while authentication is enabled.
- A compaction doesn't end the wait."""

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
from kvserver.rpc.retries import RETRIED_ERROR_TEXTS
from kvserver.transport import Method

SESSION_TTL_SECONDS = 60
"""The TTL of the lease that the server grants when a Lock or Campaign request names no lease
(spec/concurrency.md B4)."""

KEY_SUFFIX_BYTES_MAX = 1024
"""The maximum length of a participant's key, without the queue's prefix. Each call that waits for a
key holds a copy of the key, and no memory limit counts these copies."""

_Compare = rpc_pb2.Compare
_Range = rpc_pb2.RangeRequest
Work = Callable[[Any, Any], Coroutine[Any, Any, Message]]


class Participant(NamedTuple):
    """The key that represents one client in the waiting queue of a lock or an election."""

    prefix: bytes
    key: bytes
    revision: int
    """The key's create_revision."""
    has_client_lease: bool
    """Whether the lease ID came from the client's request. All calls with the same lease and lock
    name share one key."""


def queue_prefix(name: bytes) -> bytes:
    return name + b"/"


def participant_key(name: bytes, lease_id: int) -> bytes:
    """Return a client's key in the queue of a lock: `name/<hex lease>` (spec/concurrency.md B1)."""
    return b"%b/%b" % (name, f"{lease_id:x}".encode())


def oldest_participant(prefix: bytes, **range_options: Any) -> rpc_pb2.RangeRequest:
    """Build a request for the oldest key under `prefix`: the lock's holder or election's leader."""
    return _first_by_create_revision(prefix, _Range.ASCEND, **range_options)


def _first_by_create_revision(
    prefix: bytes, order: Any, **range_options: Any
) -> rpc_pb2.RangeRequest:
    """Build a request for the first key under `prefix`, sorted by create_revision in `order`."""
    end = prefix[:-1] + bytes((prefix[-1] + 1,))  # a queue's prefix ends in a slash
    return _Range(
        key=prefix,
        range_end=end,
        sort_order=order,
        sort_target=_Range.CREATE,
        limit=1,
        **range_options,
    )


def length_checked_key(prefix: bytes, key: bytes) -> bytes:
    """Return a participant's `key`. Raises `RequestError` if the part after `prefix` is longer than
    `KEY_SUFFIX_BYTES_MAX`."""
    if len(key) > len(prefix) + KEY_SUFFIX_BYTES_MAX:
        raise errors.RequestError(
            "keydeck: a key of this lock or election is too long; "
            f"expected at most {KEY_SUFFIX_BYTES_MAX} bytes after the name"
        )
    return key


def created_at(key: bytes, revision: int) -> rpc_pb2.Compare:
    """Build a compare: the key's create_revision equals `revision` (0: the key doesn't exist)."""
    return _Compare(
        key=key, target=_Compare.CREATE, result=_Compare.EQUAL, create_revision=revision
    )


def read(request: rpc_pb2.RangeRequest) -> rpc_pb2.RequestOp:
    return rpc_pb2.RequestOp(request_range=request)


def put(key: bytes, value: bytes, lease_id: int) -> rpc_pb2.RequestOp:
    request = rpc_pb2.PutRequest(key=key, value=value, lease=lease_id)
    return rpc_pb2.RequestOp(request_put=request)


def deletion(key: bytes, revision: int) -> rpc_pb2.TxnRequest:
    """Build a transaction that deletes a lock participant's key if the key still has its original
    create_revision."""
    request = rpc_pb2.DeleteRangeRequest(key=key)
    return rpc_pb2.TxnRequest(
        compare=[created_at(key, revision)],
        success=[rpc_pb2.RequestOp(request_delete_range=request)],
    )


def _cleanup_txn(participant: Participant) -> rpc_pb2.TxnRequest:
    """Build the transaction that cleans up after a failed call (spec/concurrency.md B5).

    The transaction can be applied at any later time. By then, the client may have retried with the
    same lease, and so acquired the lock with the same key. Deleting that key would give the lock to
    a second client. So if the client named the lease, a key that is first in the queue is kept."""
    delete = deletion(participant.key, participant.revision)
    if not participant.has_client_lease:
        return delete
    no_older_key = _Compare(
        key=participant.prefix,
        range_end=oldest_participant(participant.prefix).range_end,
        target=_Compare.CREATE,
        result=_Compare.GREATER,
        create_revision=participant.revision - 1,
    )
    otherwise = rpc_pb2.RequestOp(request_txn=delete)
    return rpc_pb2.TxnRequest(compare=[no_older_key], failure=[otherwise])


class LockQueue:
    """Manages the waiting queues of locks and elections. Used only on the event loop."""

    def __init__(self, client: LocalClient) -> None:
        self.client = client
        self._leave_tasks: set[asyncio.Task[Any]] = set()

    async def renew_or_grant_lease(self, call: AnyCall, lease_id: int) -> int:
        """Renew lease `lease_id` and return its ID. If it is 0, grant a new lease instead."""
        if not lease_id:
            return await self.client.grant(call, SESSION_TTL_SECONDS)
        await self.client.renew(call, lease_id)
        return lease_id

    async def enter(
        self, call: AnyCall, participant: Participant, request: rpc_pb2.TxnRequest
    ) -> rpc_pb2.TxnResponse:
        """Join a lock's queue by running `request`, the transaction that creates the participant's
        key. If the call is cancelled meanwhile, the participant leaves again."""
        txn_task = asyncio.ensure_future(self.client.txn(call, request))
        try:
            return await asyncio.shield(txn_task)
        except asyncio.CancelledError:
            txn_task.add_done_callback(lambda done: self._leave_if_entered(call, participant, done))
            raise
        finally:
            del txn_task  # avoids a reference cycle through the task's traceback

    def _leave_if_entered(
        self, call: AnyCall, participant: Participant, txn_task: asyncio.Task[Any]
    ) -> None:
        if txn_task.cancelled() or txn_task.exception() is not None:
            return
        response = txn_task.result()
        if response.succeeded:
            self.leave(call, participant._replace(revision=response.header.revision))

    @asynccontextmanager
    async def leave_on_error(self, call: AnyCall, participant: Participant) -> AsyncIterator[None]:
        """Remove `participant` from the lock's queue if the block fails or is cancelled."""
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, errors.RequestError) and error.message in RETRIED_ERROR_TEXTS:
                await self._leave_before_retry(call, participant)
            else:
                self.leave(call, participant)
            raise

    async def _leave_before_retry(self, call: AnyCall, participant: Participant) -> None:
        """Delete a participant's key before the client receives an error that makes it retry.

        If the deletion fails, the key stays in the queue, and a retry with a new lease would wait
        behind it. So this method then raises an error that clients don't retry.

        Nothing is raised if the client named the lease and the deletion failed with an
        authentication error. The client then logs in again, and its retry reuses the key."""
        try:
            await self.client.txn(call, _cleanup_txn(participant))
        except errors.RequestError as error:
            if not participant.has_client_lease or error.message not in RETRIED_ERROR_TEXTS:
                text = (
                    "keydeck: the call failed, and its key may still be in the queue of the lock "
                    f"or election until its lease ends: {error.message}"
                )
                raise errors.RequestError(text) from None

    async def wait(self, call: AnyCall, participant: Participant) -> rpc_pb2.ResponseHeader | None:
        """Wait until `participant` is first in its queue (spec/concurrency.md B3, L4). Then read
        the participant's own key, and return that read's header. Return None if the key was deleted
        meanwhile, for example because its lease expired.

        Only the final read is linearizable. Serializable reads are enough to find the older keys,
        because this member applied them before the participant's key."""
        prefix = participant.prefix
        bound = participant.revision - 1
        request = _first_by_create_revision(
            prefix, _Range.DESCEND, max_create_revision=bound, keys_only=True
        )
        request.serializable = True
        while True:
            response = await self.client.range_(call, request)
            if not response.kvs:  # no older key is left
                break
            key = length_checked_key(prefix, response.kvs[0].key)
            await self._wait_for_deletion(key, response.header.revision)
        own_key = await self.client.range_(call, _Range(key=participant.key, keys_only=True))
        if own_key.kvs and own_key.kvs[0].create_revision == participant.revision:
            return own_key.header
        return None

    async def _wait_for_deletion(self, key: bytes, revision: int) -> None:
        """Wait until `key` is deleted after `revision`, or until that revision is compacted."""
        request = rpc_pb2.WatchCreateRequest(
            key=key, start_revision=revision + 1, filters=[rpc_pb2.WatchCreateRequest.NOPUT]
        )
        with closing(self.client.watch(request)) as watch:
            async for _ in watch:
                return

    def leave(self, call: AnyCall, participant: Participant) -> None:
        """Withdraw `participant` from the lock's queue in the background."""
        task = asyncio.ensure_future(self._leave(call, participant))
        self._leave_tasks.add(task)
        task.add_done_callback(self._leave_tasks.discard)

    async def _leave(self, call: AnyCall, participant: Participant) -> None:
        # Ignore a failure, because the key is also deleted when its lease ends.
        with suppress(errors.RequestError):
            await self.client.txn(call, _cleanup_txn(participant))


def task_method(
    path: str, interceptor: Interceptor, message: type[Message], work: Work, request_bytes_max: int
) -> Method:
    """Build a unary RPC method from the coroutine function `work`. A `RequestError` raised by
    `work` is sent with the gRPC code UNKNOWN, as in etcd (spec/wire-api.md §5.2)."""

    def begin(call: AnyCall, body: bytes) -> Any:
        return work(call, parse(message, body))

    intercepted: Callable[[AnyCall, bytes], Any] = interceptor.unary(begin)

    async def handler(call: AnyCall, body: bytes) -> bytes:
        coroutine = intercepted(call, body)
        try:
            response: Message = await coroutine
        except errors.RequestError as error:
            raise with_unknown_code(error) from None
        return response.SerializeToString()

    return Method(path, "unary", handler, request_bytes_max)


def with_unknown_code(error: errors.RequestError) -> errors.RequestError:
    return errors.RequestError(error.message, errors.Code.UNKNOWN)
