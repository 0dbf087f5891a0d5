"""Replacement of a member that is permanently lost (spec/cluster.md §2.2, §3).

Remove it, add a learner with an empty data directory, start it, and promote it once it has caught
up. The clients continue meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Any, TypeVar

import grpc

from kvserver.proto import rpc_pb2 as rpc
from tests.support.chaos.cluster import ChaosMember
from tests.support.chaos.faults import Fault, FaultContext

STEP_SECONDS_MAX = 120.0
CALL_SECONDS_MAX = 5.0
PAUSE_SECONDS = 0.1
T = TypeVar("T")


class Replace(Fault):
    """Replace a member with a new one. This must be the only fault of its round, because an
    unhealthy cluster rejects membership changes."""

    def inject(self, context: FaultContext) -> None:
        (target,) = self.targets
        number = self._retried(context, lambda: _id_of(self._helper(context), target.name))
        if context.rng.random() < 0.7:
            target.kill()
        self._remove(context, number)
        context.cluster.drop(target)
        new_member = context.cluster.new_member()
        number = self._add(context, new_member)
        new_member.spawn()
        context.note(f"  {new_member.label} joins")
        self._promote(context, number)
        context.note(f"  {new_member.label} votes")

    def _helper(self, context: FaultContext) -> ChaosMember:
        """Return a member that can receive the membership requests."""
        unfit = {target.name for target in self.targets}
        fit = [m for m in context.cluster.members if m.name not in unfit and m.start_count]
        return context.rng.choice(fit)

    def _remove(self, context: FaultContext, number: int) -> None:
        def step() -> bool:
            cluster = self._helper(context).cluster
            if number not in _members(cluster):
                return True
            cluster.MemberRemove(rpc.MemberRemoveRequest(ID=number), timeout=CALL_SECONDS_MAX)
            return True

        self._retried(context, step)

    def _add(self, context: FaultContext, new_member: ChaosMember) -> int:
        def step() -> int | None:
            cluster = self._helper(context).cluster
            for number, member in _members(cluster).items():
                if new_member.peer_url in member.peerURLs:
                    return number
            request = rpc.MemberAddRequest(peerURLs=[new_member.peer_url], isLearner=True)
            return int(cluster.MemberAdd(request, timeout=CALL_SECONDS_MAX).member.ID)

        return self._retried(context, step)

    def _promote(self, context: FaultContext, number: int) -> None:
        def step() -> bool:
            cluster = self._helper(context).cluster
            if not _members(cluster)[number].isLearner:
                return True
            request = rpc.MemberPromoteRequest(ID=number)
            cluster.MemberPromote(request, timeout=CALL_SECONDS_MAX)
            return True

        self._retried(context, step)

    def _retried(self, context: FaultContext, step: Callable[[], T | None]) -> T:
        """Repeat a step until it returns a result; gRPC errors are retried until the deadline."""
        deadline = monotonic() + STEP_SECONDS_MAX
        last = "nothing"
        while monotonic() < deadline:
            try:
                answer = step()
            except grpc.RpcError as error:
                last = str(error.details())
            else:
                if answer is not None:
                    return answer
            context.wait(PAUSE_SECONDS)
        raise AssertionError(f"not within {STEP_SECONDS_MAX} s; the last error was: {last}")


def _members(cluster: Any) -> dict[int, rpc.Member]:
    request = rpc.MemberListRequest(linearizable=True)
    return {m.ID: m for m in cluster.MemberList(request, timeout=CALL_SECONDS_MAX).members}


def _id_of(helper: ChaosMember, name: str) -> int | None:
    return next((n for n, m in _members(helper.cluster).items() if m.name == name), None)
