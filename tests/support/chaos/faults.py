"""The faults of a chaos run. `ChaosCluster.repair` undoes any fault that is still active.

The targets are chosen when a fault begins: the current leader, a follower, a minority or all.
"""

from __future__ import annotations

import random
import signal
import threading
from contextlib import suppress
from dataclasses import dataclass, field

import grpc

from kvserver.proto import rpc_pb2 as rpc
from tests.support.chaos.cluster import ChaosCluster, ChaosMember
from tests.support.chaos.load import CallHistory
from tests.support.chaos.namespaces import Namespaces
from tests.support.members.peer_proxy import apart, between

LONG_CALL_SECONDS_MAX = 10.0
SLOW_WRITE_MILLISECONDS = 30
BALLAST_PIECE = bytes(1024 * 1024)


@dataclass
class FaultContext:
    """Gives a fault access to the cluster. Owner: the thread that runs the round."""

    cluster: ChaosCluster
    history: CallHistory
    rng: random.Random
    base_revision: int
    notes: list[tuple[float, str]] = field(default_factory=list)
    leader_losses: list[float] = field(default_factory=list)
    """The times at which a leader became unreachable, on the history's clock."""
    leader_terminations: list[float] = field(default_factory=list)
    """The times at which a leader was sent SIGTERM."""
    _never: threading.Event = field(default_factory=threading.Event)

    def note(self, text: str) -> None:
        self.notes.append((self.history.now(), text))

    def wait(self, seconds: float) -> None:
        self._never.wait(max(seconds, 0))

    def targets(self, who: str) -> list[ChaosMember]:
        members = list(self.cluster.members)
        if who == "all":
            return members
        if who == "minority":
            return self.rng.sample(members, (len(members) - 1) // 2)
        leader = self.cluster.leader()
        if who == "leader" and leader is not None:
            return [leader]
        others = [member for member in members if member is not leader]
        return [self.rng.choice(others if who == "follower" else members)]


class Fault:
    """Base class of faults. `who` selects the targets: leader, follower, one, minority or all."""

    may_end_process = False
    """Whether processes may end because of this fault."""

    def __init__(self, who: str = "one") -> None:
        self.who = who
        self.targets: list[ChaosMember] = []

    def __str__(self) -> str:
        return f"{self.name()} {self.who}"

    def name(self) -> str:
        return type(self).__name__

    def begin(self, context: FaultContext) -> None:
        self.targets = context.targets(self.who)
        context.note(f"{self}: {', '.join(member.label for member in self.targets)}")
        if self.makes_unreachable() and self.who == "leader":
            context.leader_losses.append(context.history.now())
        self.inject(context)

    def makes_unreachable(self) -> bool:
        """Whether no client or peer reaches the targets while the fault lasts."""
        return False

    def inject(self, context: FaultContext) -> None:
        raise NotImplementedError

    def end(self, context: FaultContext) -> None:
        """Undo the fault."""

    def names(self) -> list[str]:
        return [member.name for member in self.targets]

    def others(self, context: FaultContext) -> list[str]:
        return [m.name for m in context.cluster.members if m not in self.targets]


class Kill(Fault):
    """Kill the targets with SIGKILL, and restart them when the fault ends."""

    may_end_process = True

    def makes_unreachable(self) -> bool:
        return True

    def inject(self, context: FaultContext) -> None:
        for member in self.targets:
            member.signal(signal.SIGKILL)
        for member in self.targets:
            member.kill()

    def end(self, context: FaultContext) -> None:
        for member in self.targets:
            if member in context.cluster.members:
                member.spawn()


class PowerLoss(Kill):
    """Slow down the targets' WAL syncs, then kill them and discard their unsynced writes. Members
    without a separate disk are only killed."""

    def makes_unreachable(self) -> bool:
        return False  # not immediately, which would distort the measured failover times

    def inject(self, context: FaultContext) -> None:
        for member in self.targets:
            member.failpoint("walBeforeSync", f"sleep({SLOW_WRITE_MILLISECONDS})")
        context.wait(10 * SLOW_WRITE_MILLISECONDS / 1000)
        for member in self.targets:
            member.signal(signal.SIGSTOP)  # otherwise it would notice that its disk is gone
        for member in self.targets:
            if member.disk is not None:
                member.disk.cut_power()
        super().inject(context)


class Terminate(Kill):
    """Stop the targets with SIGTERM. A leader transfers leadership first."""

    def makes_unreachable(self) -> bool:
        return False

    def inject(self, context: FaultContext) -> None:
        if self.who == "leader":
            context.leader_terminations.append(context.history.now())
        for member in self.targets:
            member.signal(signal.SIGTERM)

    def end(self, context: FaultContext) -> None:
        for member in self.targets:
            if member.process.process is not None:
                member.process.wait_exit(5)
        super().end(context)


class Pause(Fault):
    """Suspend the targets with SIGSTOP, and resume them with SIGCONT."""

    def makes_unreachable(self) -> bool:
        return True

    def inject(self, context: FaultContext) -> None:
        for member in self.targets:
            member.signal(signal.SIGSTOP)

    def end(self, context: FaultContext) -> None:
        for member in self.targets:
            member.signal(signal.SIGCONT)


class Isolate(Fault):
    """Drop all messages from and to the targets."""

    def makes_unreachable(self) -> bool:
        return True

    def inject(self, context: FaultContext) -> None:
        context.cluster.network.cut(apart(self.names(), self.others(context)))

    def end(self, context: FaultContext) -> None:
        context.cluster.network.heal()


class DropOutgoing(Isolate):
    """Drop messages from the targets; they still receive."""

    def inject(self, context: FaultContext) -> None:
        context.cluster.network.cut(between(self.names(), self.others(context)))


class DropIncoming(Isolate):
    """Drop messages to the targets; they can still send."""

    def makes_unreachable(self) -> bool:
        return False

    def inject(self, context: FaultContext) -> None:
        context.cluster.network.cut(between(self.others(context), self.names()))


class Bridge(DropIncoming):
    """Split the other members into two halves that reach each other only through the target."""

    def inject(self, context: FaultContext) -> None:
        others = self.others(context)
        context.rng.shuffle(others)
        half = len(others) // 2
        context.cluster.network.cut(apart(others[:half], others[half:]))


class SlowNetwork(DropIncoming):
    def inject(self, context: FaultContext) -> None:
        seconds = context.rng.choice([0.02, 0.1, 0.4])
        paths = apart(self.names(), self.others(context))
        context.cluster.network.slow(paths, seconds)


class Unplug(Isolate):
    """Disconnect the targets from peers and clients; needs namespaces."""

    def inject(self, context: FaultContext) -> None:
        network = context.cluster.network
        assert isinstance(network, Namespaces)
        network.unplug(self.names())


class Resets(Fault):
    """Reset connections repeatedly."""

    def inject(self, context: FaultContext) -> None:
        for _ in range(context.rng.randint(1, 8)):
            context.cluster.network.reset(self.names())
            context.wait(0.1)


class Slowed(Fault):
    """Sleep at the failpoints `places`, for a duration chosen from `milliseconds`."""

    places: tuple[str, ...] = ()
    milliseconds: tuple[int, ...] = ()

    def inject(self, context: FaultContext) -> None:
        term = f"sleep({context.rng.choice(self.milliseconds)})"
        for member in self.targets:
            for place in self.places:
                member.failpoint(place, term)

    def end(self, context: FaultContext) -> None:
        for member in self.targets:
            for place in self.places:
                member.failpoint(place, "off")


class SlowDisk(Slowed):
    places = ("walBeforeSync", "beforeCommit")
    milliseconds = (20, 100, 400)


class SlowApply(Slowed):
    places = ("beforeApplyOneEntryNormal",)
    milliseconds = (2, 10, 30)


DEADLY_PLACES = (
    "raftBeforeSave",
    "raftAfterSave",
    "raftAfterSave",
    "beforeCommit",
    "afterCommit",
    "beforeApplyOneEntryNormal",
    "raftBeforeSaveSnap",
    "raftAfterSaveSnap",
    "raftBeforeApplySnap",
    "compactBeforeCommitBatch",
    "compactBeforeSetFinishedCompact",
    "defragBeforeRename",
)


class PanicAt(Kill):
    """Make the targets panic at a failpoint, and restart them when the fault ends."""

    def makes_unreachable(self) -> bool:
        return False

    def inject(self, context: FaultContext) -> None:
        place = context.rng.choice(DEADLY_PLACES)
        context.note(f"  at {place}")
        for member in self.targets:
            member.failpoint(place, "panic")

    def end(self, context: FaultContext) -> None:
        for member in self.targets:
            for place in set(DEADLY_PLACES):
                member.failpoint(place, "off")
        super().end(context)


class FullDisk(Kill):
    """Fill the targets' disks completely; the processes may end because of that."""

    def makes_unreachable(self) -> bool:
        return False

    def inject(self, context: FaultContext) -> None:
        for member in self.targets:
            assert member.disk is not None
            with suppress(OSError), member.disk.ballast.open("wb", buffering=0) as file:
                while True:
                    file.write(BALLAST_PIECE)

    def end(self, context: FaultContext) -> None:
        for member in self.targets:
            assert member.disk is not None
            member.disk.ballast.unlink(missing_ok=True)
        super().end(context)


class Operate(Fault):
    """Send a maintenance request while other faults are active. The request may be rejected."""

    def inject(self, context: FaultContext) -> None:
        for member in self.targets:
            try:
                self.operate(context, member)
            except grpc.RpcError as error:
                context.note(f"  {error.details()}")

    def operate(self, context: FaultContext, member: ChaosMember) -> None:
        raise NotImplementedError


class MoveLeader(Operate):
    def operate(self, context: FaultContext, member: ChaosMember) -> None:
        status = [
            other.status_or_none() for other in context.cluster.members if other is not member
        ]
        targets = [answer.header.member_id for answer in status if answer is not None]
        if targets:
            request = rpc.MoveLeaderRequest(targetID=context.rng.choice(targets))
            member.maintenance.MoveLeader(request, timeout=LONG_CALL_SECONDS_MAX)


class Defragment(Operate):
    def operate(self, context: FaultContext, member: ChaosMember) -> None:
        member.maintenance.Defragment(rpc.DefragmentRequest(), timeout=LONG_CALL_SECONDS_MAX)


class Backup(Operate):
    def operate(self, context: FaultContext, member: ChaosMember) -> None:
        request = rpc.SnapshotRequest()
        for _ in member.maintenance.Snapshot(request, timeout=LONG_CALL_SECONDS_MAX):
            pass


class Compact(Operate):
    """Compact, but not beyond the start of the round, because the final check reads all later
    events."""

    def operate(self, context: FaultContext, member: ChaosMember) -> None:
        request = rpc.CompactionRequest(
            revision=context.base_revision, physical=context.rng.random() < 0.5
        )
        member.kv.Compact(request, timeout=LONG_CALL_SECONDS_MAX)


Kind = tuple[int, type[Fault], str]

MIXABLE: tuple[Kind, ...] = (
    (3, Kill, "leader"),
    (1, Kill, "follower"),
    (2, Kill, "minority"),
    (1, Kill, "all"),
    (1, PowerLoss, "leader"),
    (2, PowerLoss, "minority"),
    (10, PowerLoss, "all"),
    (2, Terminate, "leader"),
    (1, Terminate, "follower"),
    (1, Terminate, "all"),
    (3, Pause, "leader"),
    (2, Pause, "minority"),
    (1, Pause, "all"),
    (2, Isolate, "leader"),
    (2, Isolate, "minority"),
    (1, DropOutgoing, "leader"),
    (1, DropOutgoing, "follower"),
    (1, DropIncoming, "leader"),
    (1, DropIncoming, "follower"),
    (2, Bridge, "one"),
    (1, SlowNetwork, "leader"),
    (1, SlowNetwork, "one"),
    (2, Resets, "one"),
    (1, SlowDisk, "leader"),
    (1, SlowDisk, "minority"),
    (1, SlowApply, "one"),
    (2, PanicAt, "leader"),
    (2, PanicAt, "follower"),
    (1, MoveLeader, "leader"),
    (1, Defragment, "one"),
    (1, Backup, "one"),
    (2, Compact, "one"),
)
"""Faults that can be combined in a round: weight, fault, targets."""
WITH_CABLES: tuple[Kind, ...] = (
    (6, Unplug, "leader"),
    (3, Unplug, "minority"),
    (1, Unplug, "all"),
    (6, Isolate, "leader"),
    (4, Isolate, "minority"),
    (4, DropOutgoing, "leader"),
    (4, DropOutgoing, "follower"),
    (4, DropIncoming, "leader"),
    (4, DropIncoming, "follower"),
    (4, Bridge, "one"),
    (3, SlowNetwork, "leader"),
    (3, SlowNetwork, "one"),
)
"""Additional network faults for members that run in network namespaces."""
