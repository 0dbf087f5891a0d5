"""The Lock service: distributed locks for clients (spec/concurrency.md §2).

Each client that wants a lock (a participant) creates the key `<lock name>/<lease ID>`. The client
with the oldest key holds the lock, and the other clients wait in a queue (`lock_queue.py`)."""

from __future__ import annotations

from collections.abc import Iterator

from kvserver import errors
from kvserver.proto import lock_pb2, rpc_pb2
from kvserver.rpc.concurrency.lock_queue import (
    LockQueue,
    Participant,
    created_at,
    oldest_participant,
    participant_key,
    put,
    queue_prefix,
    read,
    task_method,
)
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.local_call import AnyCall
from kvserver.transport import Method

PREFIX = "/v3lockpb.Lock/"
SESSION_EXPIRED = "mutex: session is expired"


class LockService:
    def __init__(self, queues: LockQueue, interceptor: Interceptor) -> None:
        self._queues = queues
        self._client = queues.client
        self._interceptor = interceptor

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        interceptor = self._interceptor
        size = request_bytes_max
        yield task_method(PREFIX + "Lock", interceptor, lock_pb2.LockRequest, self.lock, size)
        yield task_method(PREFIX + "Unlock", interceptor, lock_pb2.UnlockRequest, self.unlock, size)

    async def lock(self, call: AnyCall, request: lock_pb2.LockRequest) -> lock_pb2.LockResponse:
        """Wait until the caller holds the lock. If the caller's lease already holds the lock,
        nothing changes (spec/concurrency.md L3).

        Raises `RequestError`, for example if the lease has expired during the wait."""
        lease_id = await self._queues.renew_or_grant_lease(call, request.lease)
        prefix = queue_prefix(request.name)
        key = participant_key(request.name, lease_id)
        read_holder = read(oldest_participant(prefix, keys_only=True))
        participant = Participant(prefix, key, revision=0, has_client_lease=bool(request.lease))
        txn_response = await self._queues.enter(
            call,
            participant,
            rpc_pb2.TxnRequest(
                compare=[created_at(key, 0)],
                success=[put(key, b"", lease_id), read_holder],
                failure=[read(rpc_pb2.RangeRequest(key=key, keys_only=True)), read_holder],
            ),
        )
        participant = participant._replace(revision=_create_revision(txn_response))
        holders = txn_response.responses[1].response_range.kvs  # the result of `read_holder`
        if not holders or holders[0].create_revision == participant.revision:
            return lock_pb2.LockResponse(header=txn_response.header, key=key)
        # Free the response before the wait, because the memory budget doesn't count it.
        del txn_response, holders
        async with self._queues.leave_on_error(call, participant):
            header = await self._queues.wait(call, participant)
        if header is None:
            raise errors.RequestError(SESSION_EXPIRED)
        return lock_pb2.LockResponse(header=header, key=key)

    async def unlock(
        self, call: AnyCall, request: lock_pb2.UnlockRequest
    ) -> lock_pb2.UnlockResponse:
        """Delete the lock's key, without checking its owner (spec/concurrency.md L6)."""
        deleted = await self._client.delete(call, request.key)
        return lock_pb2.UnlockResponse(header=deleted.header)


def _create_revision(txn_response: rpc_pb2.TxnResponse) -> int:
    """Return the create_revision of the caller's key, which the transaction created or read."""
    if txn_response.succeeded:
        return txn_response.header.revision
    return txn_response.responses[0].response_range.kvs[0].create_revision
