"""The KV service: validates requests, then proposes writes and serves reads (spec/kv.md).

Checks run in the order of spec/kv.md §4. For speed, a `Put` creates no task or future: the member
keeps the call and answers it when the Raft entry is applied.

Terms used here:

- A plain request has a common, simple form, and is decoded without the protobuf library
  (`wire/plain_requests.py`).
- A sliced read runs in short steps, so that a large read doesn't block the event loop.
- Read-ahead loads records from disk in threads, if the database is larger than the memory.
- A turn is the short time that work may run before the event loop serves other work."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.apply.command import Kind
from kvserver.apply.quota import put_cost, txn_cost
from kvserver.auth.identity import NOBODY
from kvserver.limits import REQUEST_BYTES_MAX
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.maintenance.compaction_runner import CompactionRunner, PhysicalCompactionWaiter
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.member.maintenance.quota_reserve import QuotaReserve
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue, answer_late
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.membership import Membership
from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2
from kvserver.raft.rawnode import RawNode
from kvserver.rpc.access import Access
from kvserver.rpc.diagnostics.read_times import ReadTimes
from kvserver.rpc.interceptor import Interceptor, UnaryHandler, parse
from kvserver.rpc.local_call import AnyCall, AnyStream, LocalCall
from kvserver.storage.mvcc.range_cursor import open_range, read_range
from kvserver.storage.mvcc.range_slices import REVISION_BYTES
from kvserver.storage.mvcc.range_stream import RangeStream, SortedKeys
from kvserver.storage.mvcc.store import Store
from kvserver.storage.mvcc.txn import Choice, Path, check_revision, execute
from kvserver.storage.mvcc.txn_cost import check_txn_cost
from kvserver.storage.mvcc.txn_repeats import branches_that_may_repeat, measure_repeats
from kvserver.storage.mvcc.txn_response import txn_response
from kvserver.storage.mvcc.validation import (
    check_delete,
    check_put,
    check_range,
    check_range_stream,
    check_txn,
    txn_is_serializable,
    txn_parsed_bytes,
)
from kvserver.transport import Method
from kvserver.transport.http2.unary_call import UnaryCall, reply_or_join
from kvserver.transport.memory_share import SMALL_BYTES
from kvserver.transport.turns import Turns
from kvserver.wire.plain_requests import PlainTxn, plain_get, plain_put, plain_txn
from kvserver.wire.response_header import ResponseHeaderEncoder

PREFIX: Final = "/etcdserverpb.KV/"


class KVService:
    """The KV gRPC service. A unary handler returns the encoded response, or None if it answers the
    call itself or later. All handlers raise `RequestError` to reject a request."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        store: Store,
        membership: Membership,
        leadership: Leadership,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        sliced_reads: SlicedReads,
        applier: Applier,
        header: ResponseHeaderEncoder,
        quota: QuotaAlarm,
        reserve: QuotaReserve,
        compactions: CompactionRunner,
        interceptor: Interceptor,
        access: Access,
        txn_ops_max: int,
        times: ReadTimes,
        turns: Turns,
    ) -> None:
        self._runtime = runtime
        self._node = node
        self._membership = membership
        self._leadership = leadership
        self._reads = reads
        self._header = header
        self._quota = quota
        self._reserve = reserve
        self._compactions = compactions
        self._applier = applier
        self._proposals = proposals
        self._store = store
        self._sliced_reads = sliced_reads
        self._read_ahead = sliced_reads.read_ahead
        self._interceptor = interceptor
        self._access = access
        self._auth = access.store
        self._txn_ops_max = txn_ops_max
        self._request_bytes_max = REQUEST_BYTES_MAX
        self._times = times
        self._request_times = times.times
        self._quick_seconds = times.quick_seconds
        self._turns = turns

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        self._request_bytes_max = request_bytes_max
        unary: dict[str, UnaryHandler] = {
            "Range": self.range_,
            "Put": self.put,
            "DeleteRange": self.delete_range,
            "Txn": self.txn,
            "Compact": self.compact,
        }
        yield from self._interceptor.methods(
            PREFIX, unary, request_bytes_max, served_by_learners={"Range"}
        )
        yield Method(PREFIX + "RangeStream", "stream", self.range_stream, request_bytes_max)

    # -- writes

    def _is_space_short(self) -> bool:
        """Whether writes must be checked against the quota and its reserve."""
        return self._applier.is_near_quota or bool(self._reserve.stopped)

    def put(self, call: AnyCall, body: bytes) -> None:
        # Hot path, like `range_`: keep it minimal.
        request = plain_put(body) or parse(rpc_pb2.PutRequest, body)
        identity = NOBODY
        if self._is_space_short():
            identity = self._quota.check_call(put_cost(request), call, self._access.identity)
        if isinstance(request, rpc_pb2.PutRequest):
            check_put(request)
        if identity is NOBODY and self._auth.is_enabled:
            identity = self._access.identity(call)
        self._proposals.propose(Kind.PUT, request, call, identity)

    def delete_range(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.DeleteRangeRequest, body)
        check_delete(request)
        identity = self._access.identity(call)
        self._proposals.propose(Kind.DELETE_RANGE, request, call, identity)

    def compact(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.CompactionRequest, body)
        waiter = PhysicalCompactionWaiter(self._compactions, call) if request.physical else call
        identity = self._access.identity(call)
        self._proposals.propose(Kind.COMPACTION, request, waiter, identity)

    def txn(self, call: AnyCall, body: bytes) -> bytes | None:
        plain = plain_txn(body) if self._txn_ops_max > 0 else None
        if plain is not None and not self._is_space_short():
            identity = self._access.identity(call) if self._auth.is_enabled else NOBODY
            if identity is not NOBODY and plain.otherwise_get:
                self._check_reads_for_old_etcd(call, plain)
            self._proposals.propose(Kind.TXN, plain, call, identity)
            return None
        arrived = self._times.now()
        request = parse(rpc_pb2.TxnRequest, body)
        if self._is_space_short():
            if max(len(request.success), len(request.failure)) > self._txn_ops_max:
                raise errors.TooManyOps  # before the operations are validated
            self._quota.check_call(txn_cost(request), call, self._access.identity)
        is_read_only = check_txn(request, self._txn_ops_max)
        if isinstance(call, UnaryCall):
            call.count_parsed(txn_parsed_bytes(request))
        if is_read_only:
            if txn_is_serializable(request):
                return self._read_txn(call, request, arrived)
            return self._read_linearizable(call, lambda: self._read_txn(call, request, arrived))
        branches = branches_that_may_repeat(self._store, request, self._request_bytes_max)
        if branches:
            return self._read_linearizable(call, lambda: self._measure_txn(call, request, branches))
        if self._membership.rules_version() < (3, 7):
            operations = (*request.success, *request.failure)
            if any(op.request_range.revision > 0 for op in operations):
                # Wait for ReadIndex, because `_check_reads_for_old_etcd` compares the requested
                # revisions with the store's, which must be up to date.
                return self._read_linearizable(call, lambda: self._propose_txn(call, request))
        self._propose_txn(call, request)
        return None

    def _measure_txn(
        self, call: AnyCall, request: rpc_pb2.TxnRequest, branches: list[Path]
    ) -> bytes | None:
        """Propose a transaction with overlapping reads, unless its response would be too large."""
        self._access.permit(call, request)

        def propose() -> bytes | None:
            self._propose_txn(call, request)
            return None

        self._sliced_reads.start(measure_repeats(self._store, branches), call, propose)
        self._turns.check_clock()
        return None

    def _propose_txn(self, call: AnyCall, request: rpc_pb2.TxnRequest) -> None:
        self._check_reads_for_old_etcd(call, request)
        identity = self._access.identity(call)
        # Skip the cost check for an anonymous request while authentication is enabled, because such
        # a request is rejected when it is applied.
        if identity is not NOBODY or not self._auth.is_enabled:
            try:
                check_txn_cost(self._store, request, self._txn_ops_max)
            except errors.RequestError:
                # The error reveals something about the keys, so check the permissions first.
                self._access.permit(call, request)
                raise
        self._proposals.propose(Kind.TXN, request, call, identity)

    def _check_reads_for_old_etcd(
        self, call: AnyCall, request: rpc_pb2.TxnRequest | PlainTxn
    ) -> None:
        """Raise `RequestError` if a transaction's read is denied or has an invalid revision.

        An etcd member before 3.7 would apply the transaction's writes although the read fails
        (spec/raft-wire.md W4). So while the cluster may have such members, the reads are checked
        before the transaction is proposed."""
        if self._membership.rules_version() >= (3, 7):
            return
        txn = request.message() if isinstance(request, PlainTxn) else request
        for op in (*txn.success, *txn.failure):
            if op.HasField("request_range"):
                read = op.request_range
                self._access.permit(call, read)
                check_revision(read.revision, self._store.revision, self._store.compact_revision)

    def _read_txn(self, call: AnyCall, request: rpc_pb2.TxnRequest, arrived: float) -> bytes | None:
        """Start a read-only transaction at the current revision: first its compares, then its
        reads."""
        store = self._store
        try:
            self._access.permit(call, request)
            # Use the token's auth revision, so that `answer` rejects an outdated token even if the
            # transaction is empty.
            auth_revision = self._access.identity(call).revision or self._auth.revision
        except errors.RequestError as error:
            self._times.note_failure(request, arrived, error)
            raise
        choice = Choice(store, request)

        def read() -> bytes | None:
            try:
                execute(store, choice)
            except errors.RequestError as error:
                self._times.note_failure(request, arrived, error)
                raise
            response = txn_response(store, choice)

            def answer() -> bytes | None:
                self._check_auth_revision(auth_revision)
                parts = response.response(self._header(choice.revision))
                self._times.note_txn(request, arrived, sum(map(len, parts)))
                return reply_or_join(call, parts)

            self._sliced_reads.start(response, call, answer)
            return None

        self._sliced_reads.start(choice, call, read)
        self._turns.check_clock()
        return None

    # -- reads

    def range_(self, call: AnyCall, body: bytes) -> bytes | None:
        arrived = self._times.now()
        key, is_serializable = plain_get(body)
        # Fast path: a read of one key that needs no wait and no permission check.
        if (
            key
            and (is_serializable or self._node.is_read_index_applied())
            and not self._auth.is_enabled
            and not self._read_ahead.is_active
        ):
            revision, result = self._store.get(key)
            if len(result) <= SMALL_BYTES or call.remote.responses.has_room(len(result)):
                return self._answer_get(revision, result, body, arrived)
        request = parse(rpc_pb2.RangeRequest, body)
        check_range(request)
        if request.serializable or self._node.is_read_index_applied():
            return self._read_range(call, request, arrived)
        if self._leadership.is_learner:
            raise errors.NotSupportedForLearner
        return self._read_linearizable(call, lambda: self._read_range(call, request, arrived))

    def _answer_get(self, revision: int, result: bytes, body: bytes, arrived: float) -> bytes:
        """Build the response to a single-key Range request, and record its duration. `result` is
        the encoded response without its header, and `body` is the encoded request."""
        reply = self._header(revision) + result
        took = self._times.now() - arrived
        if took < self._quick_seconds:
            request_times = self._request_times
            request_times.quick_reads += 1
            request_times.quick_read_seconds += took
        else:
            self._times.note_range(parse(rpc_pb2.RangeRequest, body), arrived, arrived, reply)
        return reply

    def _read_linearizable(self, call: AnyCall, answer: Callable[[], bytes | None]) -> bytes | None:
        """Wait until a linearizable read is allowed (ReadIndex), then call `answer` to build the
        response. Waiting reads resume one at a time, so that they don't block the event loop."""

        def answer_in_turn() -> bytes | None:
            is_turn_over = self._turns.count()
            if not is_turn_over:
                return answer()
            self._turns.add(lambda: answer_late(call, answer))
            return None

        return self._reads.read(call, answer_in_turn)

    def _read_range(
        self, call: AnyCall, request: rpc_pb2.RangeRequest, arrived: float
    ) -> bytes | None:
        times = self._times
        began = times.now()
        try:
            if self._auth.is_enabled:
                self._access.permit(call, request)
            if not request.range_end and not self._read_ahead.is_active:  # needs no cursor
                revision, result = read_range(self._store, request)
                if len(result) <= SMALL_BYTES or call.remote.responses.has_room(len(result)):
                    reply = self._header(revision) + result
                    times.note_range(request, arrived, began, reply)
                    return reply
            cursor = open_range(self._store, request)
        except errors.RequestError as error:
            times.note_failure(request, arrived, error)
            raise
        auth_revision = self._auth.revision

        def answer() -> bytes | None:
            self._check_auth_revision(auth_revision)
            parts = cursor.response(self._header)
            times.note_range(request, arrived, began, parts, cursor.kv_count)
            return reply_or_join(call, parts)

        if call.remote.responses.holds and cursor.has_many_records():
            # The connection has already reserved memory for other responses, so queue this read
            # instead of running its first step now. If a client sends many large reads at once,
            # their first steps would delay the other requests on its connection.
            cursor.hold()
            self._sliced_reads.run(cursor, call, answer)
            return None
        self._sliced_reads.start(cursor, call, answer)
        # Check the time budget now, because this read may have taken as long as a hundred
        # single-key reads.
        self._turns.check_clock()
        return None

    def _check_auth_revision(self, revision: int) -> None:
        """Raise `AuthOldRevision` if the current auth revision differs from `revision`. This
        detects permissions that changed during a long read (spec/kv.md §4.7)."""
        if self._auth.is_enabled and self._auth.revision != revision:
            raise errors.AuthOldRevision

    async def range_stream(self, stream: AnyStream) -> None:
        self._interceptor.open_stream(stream)
        async for body in stream:
            request = await self._interceptor.parse_message(stream, rpc_pb2.RangeRequest, body)
            check_range_stream(request)
            if not request.serializable:
                await self._reads.readable()
            await self._access.wait_for_token(stream)
            self._access.permit(stream, request)
            auth_revision = self._auth.revision
            await self._runtime.scheduler.requests.next_turn()  # many streams may begin at once
            generation = self._sliced_reads.store_generation
            read = RangeStream(self._store, request, self._header)
            try:
                if read.sorted_keys is not None:
                    await self._sort(stream, read.sorted_keys)
                    order_bytes = REVISION_BYTES * len(read.sorted_keys.revisions)
                    stream.remote.responses.hold(read, order_bytes)
                await self._send_chunks(stream, read, auth_revision, generation)
            finally:
                stream.remote.responses.release(read)
            return

    async def _sort(self, stream: AnyStream, keys: SortedKeys) -> None:
        """Sort the keys of a RangeStream in steps, so that the event loop isn't blocked."""
        # A sliced read must answer a unary call, so create a call only to wait for the sort. Its
        # request and its response (`bytes()`) are empty.
        call = LocalCall(stream.metadata, stream.remote)
        await call.call_handler(lambda call, _: self._sliced_reads.start(keys, call, bytes), b"")

    async def _send_chunks(
        self, stream: AnyStream, read: RangeStream, auth_revision: int, generation: int
    ) -> None:
        """Send the responses of a RangeStream call. `auth_revision` and the store's `generation`
        are the values from the start of the read. The call fails if either changes, which means
        that users or roles have changed, or that a snapshot has replaced the store."""
        chunks = read.chunks(lambda: stream.batch_bytes_max)
        while True:
            await stream.remote.streams.wait_for_room(REQUEST_BYTES_MAX)
            if self._sliced_reads.store_generation != generation:
                raise errors.LeaderChanged
            chunk = next(chunks, None)
            if chunk is None:
                return
            self._check_auth_revision(auth_revision)
            await failpoints.wait("beforeRangeStreamChunk")
            if isinstance(chunk, list):  # a list names the records to preload from disk
                await self._read_ahead.wait(chunk)
            elif chunk:
                stream.send(chunk)
                chunk = None  # free it: the memory budget counts only the stream's copy
                await stream.drain()
            # Let other requests run, because `drain` never waits if the client reads fast.
            await self._runtime.scheduler.requests.next_turn()
