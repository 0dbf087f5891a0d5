"""The Maintenance service of one member: Status, Alarm, Defragment, Hash, HashKV, MoveLeader
(spec/maintenance.md).

Snapshot and Downgrade are in separate modules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from kvserver import errors
from kvserver.apply.alarms import Alarms, alarm_name
from kvserver.apply.applier import Applier
from kvserver.apply.command import Kind
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.disk.defragmenter import Defragmenter
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.proposals import ProposalQueue
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.membership import Member, Membership
from kvserver.proto import rpc_pb2
from kvserver.raft.rawnode import RawNode
from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver
from kvserver.rpc.access import Access
from kvserver.rpc.call_tasks import CallTasks
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.local_call import AnyCall, LocalCall
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.rpc.services.health import HealthService
from kvserver.storage.mvcc.hash_job import BackendHash, HashJob
from kvserver.storage.mvcc.store import Store
from kvserver.transport import Method
from kvserver.version import SERVER_VERSION
from kvserver.wire.response_header import ResponseHeaderEncoder

PREFIX = "/etcdserverpb.Maintenance/"


class MaintenanceService:
    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        store: Store,
        alarms: Alarms,
        membership: Membership,
        leadership: Leadership,
        proposals: ProposalQueue,
        sliced_reads: SlicedReads,
        applier: Applier,
        header: ResponseHeaderEncoder,
        defragmenter: Defragmenter,
        storage: MemberStorage,
        interceptor: Interceptor,
        access: Access,
        changes: MemberChanges,
        receiver: SnapshotReceiver,
        health: HealthService | None = None,
    ) -> None:
        """Create the service. `health` is set to NOT_SERVING during a defragmentation."""
        self._runtime = runtime
        self._node = node
        self._store = store
        self._alarms = alarms
        self._membership = membership
        self._leadership = leadership
        self._proposals = proposals
        self._applier = applier
        self._header = header
        self._defragmenter = defragmenter
        self._storage = storage
        self._sliced_reads = sliced_reads
        self._interceptor = interceptor
        self._access = access
        self._changes = changes
        self._receiver = receiver
        self._health = health
        self._defragment_calls: list[AnyCall] = []
        self._tasks = CallTasks()
        self._hashing = asyncio.Lock()

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary = {
            "Status": self.status,
            "Alarm": self.alarm,
            "Defragment": self.defragment,
            "Hash": self.hash,
            "HashKV": self.hash_kv,
            "MoveLeader": self.move_leader,
        }
        return self._interceptor.methods(
            PREFIX, unary, request_bytes_max, served_by_learners={"Status"}
        )

    def alarm(self, call: AnyCall, body: bytes) -> None:
        """Get, activate or deactivate alarms through the Raft log. Only an admin may change them
        (spec/maintenance.md A5, P1)."""
        request = parse(rpc_pb2.AlarmRequest, body)
        if request.action != rpc_pb2.AlarmRequest.GET:
            self._access.permit_admin(call)
        self._proposals.propose(Kind.ALARM, request, call, self._access.identity(call))

    def status(self, call: AnyCall, body: bytes) -> bytes:
        parse(rpc_pb2.StatusRequest, body)
        status = self._node.status()
        response = rpc_pb2.StatusResponse(
            version=SERVER_VERSION,
            dbSize=self._storage.backend.size_bytes,
            dbSizeInUse=self._storage.backend.size_in_use_bytes,
            leader=status.leader,
            raftIndex=status.committed,
            raftTerm=status.term,
            raftAppliedIndex=status.applied,
            isLearner=self._leadership.is_learner,
            storageVersion=self._membership.version or "",
            dbSizeQuota=self._applier.quota_bytes,
        )
        target = self._membership.downgrade_target
        response.downgradeInfo.enabled = bool(target)
        response.downgradeInfo.targetVersion = target
        response.downgradeInfo.SetInParent()
        response.errors.extend(self._errors(status.leader))
        return self._header(self._store.revision) + response.SerializeToString()

    def _errors(self, leader: int) -> Iterator[str]:
        if not leader:
            yield errors.NoLeader.message
        for member_id, kind in self._alarms.pairs():
            yield f"memberID:{member_id} alarm:{alarm_name(kind)} "
        if self._storage.appender.write_seconds > self._runtime.request_timeout_seconds:
            yield errors.DISK_STALLED
        if shortage := self._receiver.shortage(self._node.applied_index):
            yield shortage

    def defragment(self, call: AnyCall, body: bytes) -> None:
        """Defragment the database without blocking other requests. If a defragmentation is already
        running, the call only waits for it to finish."""
        parse(rpc_pb2.DefragmentRequest, body)
        self._defragment_calls.append(call)
        if len(self._defragment_calls) == 1:
            if self._health is not None:
                self._health.set_serving(False)
            self._defragmenter.run(self._defragmented)

    def _defragmented(self, failure: str) -> None:
        """Answer all waiting Defragment calls. `failure` is the error message, or "" on success."""
        if self._health is not None:
            self._health.set_serving(True)
        calls = self._defragment_calls
        self._defragment_calls = []
        for call in calls:
            if failure:
                call.fail(errors.Code.UNKNOWN, failure)
            else:
                call.reply(b"")

    def move_leader(self, call: AnyCall, body: bytes) -> bytes | None:
        """Transfer the Raft leadership to another member (spec/maintenance.md L1 to L4). Raises
        `NotLeader` on a follower, and `BadLeaderTransferee` if the target isn't a voter."""
        request = parse(rpc_pb2.MoveLeaderRequest, body)
        if not self._leadership.is_leader:
            raise errors.NotLeader
        target_id = request.targetID
        if target_id == self._node.id:
            return b""
        target = self._membership.get(target_id)
        if target is None or target.is_learner:
            raise errors.BadLeaderTransferee
        self._tasks.start(call, self._move_leader, target, outlives_call=True)
        return None

    async def _move_leader(self, target: Member) -> bytes:
        await self._changes.move_leader(target)
        return b""

    def hash(self, call: AnyCall, body: bytes) -> None:
        parse(rpc_pb2.HashRequest, body)
        self._tasks.start(call, self._hash_in_turn, call)

    async def _hash_in_turn(self, call: AnyCall) -> bytes:
        # Compute one hash at a time, because each takes one of LMDB's 126 reader slots.
        async with self._hashing:
            return await LocalCall(call.metadata, call.remote).call_handler(self._start_hash, b"")

    def _start_hash(self, call: AnyCall, body: bytes) -> None:
        job = BackendHash(self._storage.backend)
        started = self._runtime.clock.monotonic()

        def reply() -> bytes:
            self._sliced_reads.hash_seconds.observe(self._runtime.clock.monotonic() - started)
            response = rpc_pb2.HashResponse(hash=job.result())
            return self._header(self._store.revision) + response.SerializeToString()

        self._sliced_reads.run(job, call, reply, job.close)

    def hash_kv(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.HashKVRequest, body)
        job = HashJob(self._store, request.revision)
        started = self._runtime.clock.monotonic()

        def reply() -> bytes:
            self._sliced_reads.hash_rev_seconds.observe(self._runtime.clock.monotonic() - started)
            revision, encoded_hash = job.result()
            return self._header(revision) + encoded_hash

        self._sliced_reads.run(job, call, reply)
