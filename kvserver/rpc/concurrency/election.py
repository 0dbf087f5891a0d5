"""The Election service, which lets clients elect one of them as leader (spec/concurrency.md §3).

Each participant creates the key `<election name>/<lease ID>`. The participant with the oldest key
is the leader, and the other participants wait in a queue (`lock_queue.py`). In this file, "leader"
means that participant, not the raft leader."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

from google.protobuf.message import Message

from kvserver import errors
from kvserver.limits import REQUEST_BYTES_MAX
from kvserver.proto import election_pb2, kv_pb2, rpc_pb2
from kvserver.rpc.concurrency.lock_queue import (
    LockQueue,
    Participant,
    Work,
    created_at,
    deletion,
    length_checked_key,
    oldest_participant,
    participant_key,
    put,
    queue_prefix,
    read,
    task_method,
    with_unknown_code,
)
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.leader_guard import LeaderGuard
from kvserver.rpc.local_call import AnyCall, AnyStream
from kvserver.transport import Method

PREFIX = "/v3electionpb.Election/"
MISSING_LEADER = '"leader" field must be provided'
NO_LEADER = "election: no leader"
NOT_LEADER = "election: not leader"

_NO_DELETES = rpc_pb2.WatchCreateRequest.NODELETE


class ElectionService:
    def __init__(self, queues: LockQueue, interceptor: Interceptor, guard: LeaderGuard) -> None:
        self._queues = queues
        self._client = queues.client
        self._interceptor = interceptor
        self._guard = guard

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary: dict[str, tuple[type[Message], Work]] = {
            "Campaign": (election_pb2.CampaignRequest, self.campaign),
            "Proclaim": (election_pb2.ProclaimRequest, self.proclaim),
            "Leader": (election_pb2.LeaderRequest, self.leader),
            "Resign": (election_pb2.ResignRequest, self.resign),
        }
        for name, (message, work) in unary.items():
            method = task_method(PREFIX + name, self._interceptor, message, work, request_bytes_max)
            method.has_empty_message = name == "Campaign"  # for eetcd (spec/wire-api.md §7.5)
            yield method
        yield Method(PREFIX + "Observe", "stream", self.observe, request_bytes_max)

    async def campaign(
        self, call: AnyCall, request: election_pb2.CampaignRequest
    ) -> election_pb2.CampaignResponse:
        """Join the election and wait until the caller is its leader (spec/concurrency.md E1).

        Raises `RequestError`, for example if the lease has expired during the wait."""
        lease_id = await self._queues.renew_or_grant_lease(call, request.lease)
        prefix = queue_prefix(request.name)
        key = participant_key(request.name, lease_id)
        participant = Participant(prefix, key, revision=0, has_client_lease=bool(request.lease))
        txn_response = await self._queues.enter(
            call,
            participant,
            rpc_pb2.TxnRequest(
                compare=[created_at(key, 0)],
                success=[put(key, request.value, lease_id)],
                failure=[read(rpc_pb2.RangeRequest(key=key))],
            ),
        )
        response = election_pb2.CampaignResponse(header=txn_response.header)
        revision = response.header.revision
        has_new_value = False
        if not txn_response.succeeded:
            existing = txn_response.responses[0].response_range.kvs[0]
            revision = existing.create_revision
            has_new_value = existing.value != request.value
            del existing
        # Free the response before the wait, because the memory budget doesn't count it.
        del txn_response
        leader = election_pb2.LeaderKey(name=request.name, key=key, rev=revision, lease=lease_id)
        if has_new_value:
            await self._proclaim(call, leader, request.value)
        participant = participant._replace(revision=revision)
        async with self._queues.leave_on_error(call, participant):
            header = await self._queues.wait(call, participant)
        if header is None:
            raise errors.RequestError(NOT_LEADER)
        return election_pb2.CampaignResponse(header=response.header, leader=leader)

    async def proclaim(
        self, call: AnyCall, request: election_pb2.ProclaimRequest
    ) -> election_pb2.ProclaimResponse:
        """Change a participant's value. Raises `RequestError` if it has left the election."""
        leader = await self._renew_leader_key(call, request)
        header = await self._proclaim(call, leader, request.value)
        return election_pb2.ProclaimResponse(header=header)

    async def _proclaim(
        self, call: AnyCall, leader: election_pb2.LeaderKey, value: bytes
    ) -> rpc_pb2.ResponseHeader:
        """Store `value` in the key of the election participant that `leader` identifies. The
        participant doesn't have to be the current leader (spec/concurrency.md E2)."""
        request = rpc_pb2.TxnRequest(
            compare=[created_at(leader.key, leader.rev)],
            success=[put(leader.key, value, leader.lease)],
        )
        response = await self._client.txn(call, request)
        if not response.succeeded:
            raise errors.RequestError(NOT_LEADER)
        return response.header

    async def leader(
        self, call: AnyCall, request: election_pb2.LeaderRequest
    ) -> election_pb2.LeaderResponse:
        """Return the leader's key and value. Raises `RequestError` if there is no leader."""
        response = await self._client.range_(call, oldest_participant(queue_prefix(request.name)))
        if not response.kvs:
            raise errors.RequestError(NO_LEADER)
        return election_pb2.LeaderResponse(header=response.header, kv=response.kvs[0])

    async def resign(
        self, call: AnyCall, request: election_pb2.ResignRequest
    ) -> election_pb2.ResignResponse:
        """Leave the election: delete the key that the request names, if it still has the given
        create revision (spec/concurrency.md E4)."""
        leader = await self._renew_leader_key(call, request)
        response = await self._client.txn(call, deletion(leader.key, leader.rev))
        return election_pb2.ResignResponse(header=response.header)

    async def _renew_leader_key(
        self, call: AnyCall, request: election_pb2.ProclaimRequest | election_pb2.ResignRequest
    ) -> election_pb2.LeaderKey:
        """Return the leader key that `request` contains. First renew the key's lease, or grant a
        new lease if the request names none."""
        if not request.HasField("leader"):
            raise errors.RequestError(MISSING_LEADER)
        leader = request.leader
        leader.lease = await self._queues.renew_or_grant_lease(call, leader.lease)
        return leader

    # -- observing (spec/concurrency.md E5)

    async def observe(self, stream: AnyStream) -> None:
        """Stream the election's leaders and their values. Raises `RequestError` if the caller lacks
        read permission; etcd ends the stream without an error in that case."""
        self._interceptor.open_stream(stream)
        if stream.metadata.get("hasleader") == "true":
            task = asyncio.current_task()
            assert task is not None
            self._guard.add(stream, task.cancel)
            del task  # avoids a reference cycle through the task's traceback
        try:
            async for body in stream:
                request = await self._interceptor.parse_message(
                    stream, election_pb2.LeaderRequest, body
                )
                await self._observe(stream, queue_prefix(request.name))
        except errors.RequestError as error:
            raise with_unknown_code(error) from None
        finally:
            self._guard.discard(stream)

    async def _observe(self, stream: AnyStream, prefix: bytes) -> None:
        """Stream the key and value of each successive election leader until the call ends. A
        short-lived leader may be skipped. Nothing is sent while there is no leader."""
        await self._interceptor.wait_for_token(stream)
        end = oldest_participant(prefix).range_end
        self._interceptor.end_when_revoked(stream, lambda may_read: may_read(prefix, end))
        while True:
            key, revision = await self._send_current_leader(stream, prefix)
            if key:
                await self._send_value_changes(stream, key, revision)
            else:
                await stream.remote.streams.wait_for_room(REQUEST_BYTES_MAX, stream.response_copies)

    # The memory budget doesn't count parsed responses. The methods below therefore don't keep a
    # response while they wait for the client to read.

    async def _send_current_leader(self, stream: AnyStream, prefix: bytes) -> tuple[bytes, int]:
        """Wait until the election has a leader, and send the leader's key and value. Return the key
        and the revision of the response.

        If a compaction ends the wait or the memory budget has no room, send nothing and return an
        empty key."""
        response = await self._client.range_(stream, oldest_participant(prefix))
        header = response.header
        if response.kvs:
            kv = response.kvs[0]
        else:
            first_put = await self._wait_for_first_put(prefix, header.revision)
            if first_put is None:
                return b"", 0
            kv = first_put
            header.revision = kv.mod_revision
        key = length_checked_key(prefix, kv.key)
        if not stream.admit(len(kv.value)):
            return b"", 0
        _send_leader(stream, header, kv)
        return key, header.revision

    async def _wait_for_first_put(self, prefix: bytes, revision: int) -> kv_pb2.KeyValue | None:
        """Wait for the first put under `prefix` after `revision`, and return its key and value.
        Return None if a compaction ends the wait."""
        request = rpc_pb2.WatchCreateRequest(
            key=prefix,
            range_end=oldest_participant(prefix).range_end,
            start_revision=revision + 1,
            filters=[_NO_DELETES],
        )
        with closing(self._client.watch(request)) as watch:
            async for response in watch:
                return response.events[0].kv
        return None

    async def _send_value_changes(self, stream: AnyStream, key: bytes, revision: int) -> None:
        """Stream each new value of the election leader's `key`, until the key is deleted. While the
        client doesn't read, the watch is closed, so that events don't pile up."""
        while revision:
            await stream.drain()
            request = rpc_pb2.WatchCreateRequest(key=key, start_revision=revision + 1)
            with closing(self._client.watch(request)) as watch:
                refused_bytes = 0
                while revision and stream.writable and not refused_bytes:
                    revision, refused_bytes = _send_values(stream, await anext(watch, None))
            await stream.remote.streams.wait_for_room(refused_bytes, stream.response_copies)


def _send_values(stream: AnyStream, response: rpc_pb2.WatchResponse | None) -> tuple[int, int]:
    """Send the new values in a watch response to `stream`, and return two numbers:

    - The revision up to which all values were sent, or 0 if the key was deleted or the watch ended.
    - The size of the value that didn't fit in the memory budget, or 0 if all values did."""
    if response is None:
        return 0, 0
    for event in response.events:
        if event.type == kv_pb2.Event.DELETE:
            return 0, 0
        if not stream.admit(len(event.kv.value)):
            return event.kv.mod_revision - 1, len(event.kv.value)
        _send_leader(stream, response.header, event.kv)
    return response.events[-1].kv.mod_revision, 0


def _send_leader(stream: AnyStream, header: rpc_pb2.ResponseHeader, kv: kv_pb2.KeyValue) -> None:
    stream.send(election_pb2.LeaderResponse(header=header, kv=kv).SerializeToString())
