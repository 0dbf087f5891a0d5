"""Invariants of database transfers: each is reported to raft once and in time, as successful only
if the receiver has accepted it, and none is accepted from a removed member."""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Any

from kvserver.raft.types import Message
from kvserver.rafthttp.peer import RaftHandler
from tests.support.sim.world import Violation, World

if TYPE_CHECKING:
    from tests.support.sim.machine import Process

SECONDS_MAX = 13.0
"""The maximum duration of a transfer without faults: both stall limits, the response and a slow
disk."""
Route = tuple[str, int]
"""Identifies a transfer route: the label of the sending process and the receiver's member ID."""


class WatchedInbox:
    """The inbox of a member as its network sees it. Passes reports of transfers to the
    invariants."""

    def __init__(self, process: Process, inbox: RaftHandler) -> None:
        self._process = process
        self._inbox = inbox

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inbox, name)

    def report_snapshot(self, member: int, is_success: bool) -> None:
        self._process.invariants.transfers.reported(self._process, member, is_success)
        self._inbox.report_snapshot(member, is_success)


class TransferInvariants:
    """Checks the invariants of database transfers on all members of one run."""

    def __init__(self, world: World) -> None:
        self.ended = Counter[bool]()
        """Number of reported transfers, by success."""
        self._world = world
        self._open: dict[Route, deque[float]] = {}
        """Start times of transfers that were not reported yet."""
        self._taken = Counter[Route]()
        """Transfers that the receiver passed to raft, minus those reported."""

    def died(self, process: Process) -> None:
        for route in [route for route in self._open if route[0] == process.label]:
            del self._open[route]

    def sent(self, process: Process, message: Message) -> None:
        route = process.label, message.to
        began = self._open.setdefault(route, deque())
        if not began:
            self._taken[route] = 0
        began.append(self._world.now)

    def received(self, process: Process, message: Message) -> None:
        state = process.core.state
        if state.membership.is_removed(message.from_):
            self._world.fail(f"{process.name} takes the database of a removed member")
        snapshot = message.snapshot
        assert snapshot is not None
        position = process.machine.disk.received_position(snapshot.index)
        # A snapshot that isn't newer than the log may have been deleted already.
        is_newer = snapshot.index > process.core.member.node.committed
        if is_newer and position != (snapshot.index, snapshot.term):
            self._world.fail(
                f"{process.name} is told of snapshot {snapshot.index}:{snapshot.term}, "
                f"and its disk has {position}"
            )
        sender = process.fabric.processes.get(process.fabric.names.get(message.from_, ""))
        if sender is not None:
            self._taken[sender.label, process.member_id] += 1

    def reported(self, process: Process, member: int, is_success: bool) -> None:
        route = process.label, member
        began = self._open.get(route)
        if not began:
            raise Violation(f"{process.name} reports a database for {member:x} that is not sent")
        began.popleft()
        self.ended[is_success] += 1
        name = process.fabric.names.get(member, "")
        self._world.trace(process.name, f"database for {name} ended: {is_success}")
        if is_success:
            if not self._taken[route]:
                raise Violation(f"{process.name} reports a database that {name} has not taken")
            self._taken[route] -= 1

    def faults(self, healed_at: float) -> list[str]:
        """Return a violation for each transfer whose result was never reported to Raft."""
        before = self._world.now - SECONDS_MAX
        return [
            f"{label} has been sending a database to {to:x} since {began[0]:.1f}"
            for (label, to), began in self._open.items()
            if began and max(began[0], healed_at) < before
        ]
