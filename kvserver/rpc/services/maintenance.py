"""The Maintenance service of one member: Status, Alarm, Defragment, Hash, HashKV
(spec/maintenance.md).

Snapshot and Downgrade are in separate modules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from kvserver import errors
from kvserver.apply.alarms import alarm_name
from kvserver.apply.command import Kind
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.loop import MemberLoop
from kvserver.membership import Member
from kvserver.proto import rpc_pb2
from kvserver.rpc.access import Access
from kvserver.rpc.call_tasks import CallTasks
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.local_call import AnyCall, LocalCall
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.rpc.services.health import HealthService
from kvserver.storage.mvcc.hash_job import BackendHash, HashJob
from kvserver.transport import Method
from kvserver.version import SERVER_VERSION

PREFIX = "/etcdserverpb.Maintenance/"


class MaintenanceService:
    def __init__(
        self,
        member: MemberLoop,
        storage: MemberStorage,
        interceptor: Interceptor,
        access: Access,
        changes: MemberChanges,
        health: HealthService | None = None,
    ) -> None:
        """Create the service. `health` is set to NOT_SERVING during a defragmentation."""
        self._health = health
        self._member = member
        self._storage = storage
        self._reads = member.sliced_reads
        self._interceptor = interceptor
        self._access = access
        self._changes = changes
        self._defragmenting: list[AnyCall] = []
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
        return self._interceptor.methods(PREFIX, unary, request_bytes_max, {"Status"})

    def alarm(self, call: AnyCall, body: bytes) -> None:
        """Get, activate or deactivate alarms through the Raft log. Only an admin may change them
        (spec/maintenance.md A5, P1)."""
        request = parse(rpc_pb2.AlarmRequest, body)
        if request.action != rpc_pb2.AlarmRequest.GET:
            self._access.permit_admin(call)
        self._member.proposals.propose(Kind.ALARM, request, call, self._access.identity(call))

    def status(self, call: AnyCall, body: bytes) -> bytes:
        parse(rpc_pb2.StatusRequest, body)
        member = self._member
        status = member.node.status()
        response = rpc_pb2.StatusResponse(
            version=SERVER_VERSION,
            dbSize=self._storage.backend.size_bytes,
            dbSizeInUse=self._storage.backend.size_in_use_bytes,
            leader=status.leader,
            raftIndex=status.committed,
            raftTerm=status.term,
            raftAppliedIndex=status.applied,
            isLearner=member.is_learner,
            storageVersion=member.membership.version or "",
            dbSizeQuota=member.applier.quota_bytes,
        )
        target = member.membership.downgrade_target
        response.downgradeInfo.enabled = bool(target)
        response.downgradeInfo.targetVersion = target
        response.downgradeInfo.SetInParent()
        response.errors.extend(self._errors(status.leader))
        return member.header(member.store.revision) + response.SerializeToString()

    def _errors(self, leader: int) -> Iterator[str]:
        if not leader:
            yield errors.NoLeader.message
        for member_id, kind in self._member.alarms.pairs():
            yield f"memberID:{member_id} alarm:{alarm_name(kind)} "
        if self._storage.append_seconds > self._member.request_timeout_seconds:
            yield errors.DISK_STALLED

    def defragment(self, call: AnyCall, body: bytes) -> None:
        """Defragment the database without blocking other requests. A call that arrives during a
        defragmentation waits for that one instead of starting another."""
        parse(rpc_pb2.DefragmentRequest, body)
        self._defragmenting.append(call)
        if len(self._defragmenting) == 1:
            if self._health is not None:
                self._health.set_serving(False)
            self._member.defragmenter.run(self._defragmented)

    def _defragmented(self, failure: str) -> None:
        if self._health is not None:
            self._health.set_serving(True)
        calls, self._defragmenting = self._defragmenting, []
        for call in calls:
            if failure:
                call.fail(errors.Code.UNKNOWN, failure)
            else:
                call.reply(b"")

    def move_leader(self, call: AnyCall, body: bytes) -> bytes | None:
        """Transfer the Raft leadership to another member. Fails if this member isn't the leader
        (spec/maintenance.md L1 to L4)."""
        request = parse(rpc_pb2.MoveLeaderRequest, body)
        member = self._member
        if not member.is_leader:
            raise errors.NotLeader
        target = request.targetID
        if target == member.member_id:
            return b""
        known = member.membership.get(target)
        if known is None or known.is_learner:
            raise errors.BadLeaderTransferee
        self._tasks.start(call, self._move_leader, known, outlives_call=True)
        return None

    async def _move_leader(self, target: Member) -> bytes:
        await self._changes.move_leader(target)
        return b""

    def hash(self, call: AnyCall, body: bytes) -> None:
        parse(rpc_pb2.HashRequest, body)
        self._tasks.start(call, self._hash_in_turn, call)

    async def _hash_in_turn(self, call: AnyCall) -> bytes:
        async with self._hashing:  # each hash takes one of LMDB's 126 reader slots
            return await LocalCall(call.metadata, call.remote).call_handler(self._start_hash, b"")

    def _start_hash(self, call: AnyCall, body: bytes) -> None:
        member = self._member
        job = BackendHash(self._storage.backend)
        started = member.clock.monotonic()

        def reply() -> bytes:
            self._reads.hash_seconds.observe(member.clock.monotonic() - started)
            response = rpc_pb2.HashResponse(hash=job.result())
            return member.header(member.store.revision) + response.SerializeToString()

        self._reads.run(job, call, reply, job.close)

    def hash_kv(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.HashKVRequest, body)
        member = self._member
        job = HashJob(member.store, request.revision)
        started = member.clock.monotonic()

        def reply() -> bytes:
            self._reads.hash_rev_seconds.observe(member.clock.monotonic() - started)
            revision, found = job.result()
            return member.header(revision) + found

        self._reads.run(job, call, reply)
