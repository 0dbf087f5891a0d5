"""Maintenance.Downgrade: lowers the cluster version by one minor version, so that members can be
replaced by the older release (spec/maintenance.md §8, spec/cluster.md §6.4)."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.membership import Membership
from kvserver.proto import membership_pb2, rpc_pb2
from kvserver.rafthttp.version_monitor import previous_minor
from kvserver.rpc.call_tasks import CallTasks
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.local_call import AnyCall, FutureWaiter
from kvserver.storage.mvcc.store import Store
from kvserver.transport import Method
from kvserver.version import minor_version
from kvserver.wire.response_header import ResponseHeaderEncoder

PATH = "/etcdserverpb.Maintenance/Downgrade"
VERSION = re.compile(r"v?([0-9]{1,18})\.([0-9]{1,18})(?:\.[0-9]+(?:[-+].*)?)?")
"""Matches a downgrade's target version. The patch number is ignored (spec/maintenance.md W1)."""
Action = rpc_pb2.DowngradeRequest.DowngradeAction


class UnknownAction(errors.RequestError):
    code = errors.Code.UNKNOWN
    message = "etcdserver: unknown method"


class DowngradeService:
    def __init__(
        self,
        store: Store,
        membership: Membership,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        header: ResponseHeaderEncoder,
        interceptor: Interceptor,
    ) -> None:
        self._store = store
        self._membership = membership
        self._proposals = proposals
        self._reads = reads
        self._header = header
        self._interceptor = interceptor
        self._tasks = CallTasks()
        self._lock = asyncio.Lock()

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        handler = self._interceptor.unary(self.downgrade)
        yield Method(PATH, "unary", handler, request_bytes_max)

    def downgrade(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.DowngradeRequest, body)
        self._tasks.start(call, self._run, request, outlives_call=True)

    async def _run(self, request: rpc_pb2.DowngradeRequest) -> bytes:
        async with self._lock:
            await self._act(request)
        major, minor = minor_version(self._membership.version or "0.0.0") or (0, 0)
        response = rpc_pb2.DowngradeResponse(version=f"{major}.{minor}")
        return self._header(self._store.revision) + response.SerializeToString()

    async def _act(self, request: rpc_pb2.DowngradeRequest) -> None:
        if request.action == Action.VALIDATE:
            await self._validate(request.version)
        elif request.action == Action.ENABLE:
            target = await self._validate(request.version)
            await self._propose(enabled=True, target=target)
        elif request.action == Action.CANCEL:
            await self._propose(enabled=False, target="")
        else:
            raise UnknownAction

    async def _validate(self, text: str) -> str:
        """Raise `RequestError` unless the cluster can be downgraded to the version `text`. Return
        the version in its full form: "3.6" becomes "3.6.0"."""
        match = VERSION.fullmatch(text)
        if match is None:
            raise errors.WrongDowngradeVersionFormat
        major, minor = match.groups()
        target = f"{int(major)}.{int(minor)}.0"
        await self._reads.readable()
        if self._membership.version is None:
            raise errors.ClusterVersionUnavailable
        if target != previous_minor(self._membership.version):
            raise errors.InvalidDowngradeTargetVersion
        if self._membership.downgrade_target:
            raise errors.DowngradeInProcess
        return target

    async def _propose(self, enabled: bool, target: str) -> None:
        request = membership_pb2.DowngradeInfoSetRequest(enabled=enabled, ver=target)
        waiter = FutureWaiter()
        self._proposals.propose(Kind.DOWNGRADE_INFO_SET, request, waiter)
        await waiter.result()
