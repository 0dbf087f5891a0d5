"""Three machines, what their clusters must contain, and the checks."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from contextlib import closing, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import grpc

from kvserver.client.stubs import REQUIRE_LEADER
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rafthttp.admission.entry import REPEATED_REFILL
from kvserver.testing.process import polls
from tests.support.members.clusters import SECONDS_MAX, ClusterMember
from tests.support.members.servers import KEYDECK_COMMAND, ServerProcess, wait_until
from tests.support.mistakes.watcher import PREFIX, Watcher

SPEED_FLAGS = ("--heartbeat-interval=30", "--election-timeout=300", "--strict-reconfig-check=false")
"""The only flags that differ from the defaults. They shorten elections, and skip the five seconds
that a cluster waits between two new members."""
CALL_SECONDS = 2.0
ELECTION_SECONDS = 1.5
"""How long a check waits for members that may lack a quorum. A slower member is checked later."""


class Violation(AssertionError):
    """A mistake has gone unnoticed, or a member stays out without a cause."""


@dataclass(eq=False)
class Lineage:
    """The data of one cluster, from its creation, restore or forced start on."""

    number: int
    required: set[str] = field(default_factory=set)
    allowed: set[str] = field(default_factory=set)
    """Also has the keys of writes with an unknown outcome."""
    is_recovery: bool = False
    """Whether a restore or a forced start has created this lineage."""
    cluster_id: int = 0
    members: dict[str, rpc.Member] = field(default_factory=dict)
    """The members by their peer URLs, as last listed."""


@dataclass(eq=False)
class Machine:
    member: ClusterMember
    lineage: Lineage | None = None
    """The lineage of the data directory. None while the directory is empty or not yet checked."""
    seen: frozenset[str] = frozenset()
    """The keys in the member's last answer."""
    is_outdated: bool = False
    """Whether the directory has come back after a loss, and hasn't served since."""
    watcher: Watcher | None = None
    watched: Lineage | None = None

    @property
    def process(self) -> ServerProcess:
        return self.member.process


class View(NamedTuple):
    """A member's answer to a linearizable read of all keys."""

    leader: int
    revision: int
    keys: frozenset[str]


class Site:
    """The machines of one history."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.machines = [
            Machine(ClusterMember(ServerProcess(KEYDECK_COMMAND, directory / name, name)))
            for name in ("m0", "m1", "m2")
        ]
        for machine in self.machines:
            machine.process.allocate_ports()
        self.counts = Counter[str]()
        """How often each check had something to check."""
        self.serving: dict[Machine, View] = {}
        """The members that answered in the last check."""
        self._numbers = itertools.count(1)

    def close(self) -> None:
        for machine in self.machines:
            machine.member.close()
            machine.process.kill()
            if machine.watcher:
                machine.watcher.close()

    def new_lineage(self, **facts) -> Lineage:
        return Lineage(next(self._numbers), **facts)

    def start(self, *machines: Machine) -> None:
        """Start the stopped `machines` together. Return when each has exited or answers on its
        peer port."""
        stopped = [machine.process for machine in machines if not machine.process.running()]
        for process in stopped:
            process.spawn()
        for process in stopped:
            wait_until(lambda p=process: has_started(p), SECONDS_MAX, f"{process.name} starts")

    def write(self, machine: Machine) -> str | None:
        """Write a new key, and return it if the write was acknowledged."""
        key = _key(next(self._numbers))
        machine.lineage.allowed.add(key)
        try:
            machine.member.kv.Put(rpc.PutRequest(key=key.encode()), CALL_SECONDS, REQUIRE_LEADER)
        except grpc.RpcError:
            return None
        machine.lineage.required.add(key)
        self.counts["acknowledged writes"] += 1
        return key

    def check(self) -> None:
        """Read from all members that have a quorum, and raise `Violation` if a check fails."""
        self.serving = self._read_all()
        groups = defaultdict(list)
        for machine, view in self.serving.items():
            groups[view.leader].append(machine)
        for group in groups.values():
            self._check_agreement(group)
            known = [machine.lineage for machine in group if machine.lineage]
            lineage = known[0] if known else self.new_lineage()
            for machine in group:
                machine.lineage = machine.lineage or lineage
                machine.seen = self.serving[machine].keys
                machine.is_outdated = False
                self._check_writes(machine)
                self._check_watcher(machine)
            self.list_members(group[0])

    def list_members(self, machine: Machine) -> None:
        """Remember the members of the cluster that `machine` serves."""
        with suppress(grpc.RpcError):
            request = rpc.MemberListRequest(linearizable=True)
            listed = machine.member.cluster.MemberList(request, CALL_SECONDS)
            machine.lineage.cluster_id = listed.header.cluster_id
            machine.lineage.members = {member.peerURLs[0]: member for member in listed.members}

    def expect_service(self, machines: list[Machine]) -> None:
        """Raise `Violation` unless all `machines` come to serve. As a supervisor would, this
        starts a member again that has found nobody to join. An empty member may be refused if
        another was refilled."""
        for _ in polls(SECONDS_MAX, 0.1):
            self.start(*machines)
            waiting = [machine for machine in machines if not _has_leader(machine)]
            if all(map(self._is_rightly_refused, waiting)):
                self.counts["checks that all members serve"] += 1
                return self.check()
        raise Violation(f"{[machine.process.name for machine in waiting]} stay out")

    def _is_rightly_refused(self, machine: Machine) -> bool:
        others = [other.process for other in self.machines if other is not machine]
        has_refill = any(
            "and is refilled" in other.log_path.read_text() for other in others if other.process
        )
        return has_refill and is_refused_as_repetition(machine)

    def await_watchers(self) -> None:
        """Check each watcher once it has received a last write or an error."""
        self.check()
        for machine in list(self.serving):
            # A watcher of an earlier cluster may be waiting for a revision that is yet to come.
            is_behind = machine.watched is not machine.lineage
            count = len(machine.watched.allowed) + 1 if is_behind else 1
            *_, key = [self.write(machine) for _ in range(count)]
            watcher = machine.watcher
            for _ in polls(SECONDS_MAX, 0.1):  # the Go client pauses between its connections
                if not key or watcher.has_failed or key in watcher.cached() or not _read(machine):
                    break
            else:
                raise Violation(f"{machine.process.name}'s watcher got no event and no error")
            if view := _read(machine):
                self.serving[machine] = view
                self._check_watcher(machine)

    def _read_all(self) -> dict[Machine, View]:
        views: dict[Machine, View] = {}
        for _ in polls(ELECTION_SECONDS, 0.05):
            running = [machine for machine in self.machines if machine.process.running()]
            views = {machine: view for machine in running if (view := _read(machine))}
            if len(views) == len(running):
                break
        return views

    def _check_agreement(self, group: list[Machine]) -> None:
        if len(group) == 1:
            return
        self.counts["comparisons of members"] += 1
        first = self.serving[group[0]]
        if all(self.serving[machine] == first for machine in group):
            return
        # A write with an unknown outcome may have been applied between the reads.
        views = [_read(machine) for machine in (*group, group[0])]
        if all(views) and views[0] == views[-1]:
            for machine, view in zip(group, views, strict=False):
                if view.leader == views[0].leader and view != views[0]:
                    raise Violation(
                        f"{group[0].process.name} and {machine.process.name} follow the same "
                        f"leader, but answer {views[0]} and {view}"
                    )

    def _check_writes(self, machine: Machine) -> None:
        name = machine.process.name
        if missing := machine.lineage.required - machine.seen:
            raise Violation(f"{name} lacks the acknowledged writes {sorted(missing)}")
        if foreign := machine.seen - machine.lineage.allowed:
            raise Violation(f"{name} has the writes {sorted(foreign)} of another history")

    def _check_watcher(self, machine: Machine) -> None:
        watcher = machine.watcher
        view = self.serving[machine]
        if watcher and watcher.has_failed:
            self.counts["errors of watchers"] += 1
        elif watcher and _must_notice(machine):
            keys = watcher.cached()
            # Only compare a watcher that has caught up. Keys are numbered in the order of writing.
            newest = max(view.keys, default=None)
            is_new = newest is not None and newest > _key(machine.lineage.number)
            if is_new and newest == max(keys, default=None):
                self.counts["comparisons of watchers"] += 1
                if keys != view.keys:
                    raise Violation(
                        f"{machine.process.name}'s watcher got no error, but differs from the "
                        f"cluster in {sorted(keys ^ view.keys)}"
                    )
            return
        if watcher:
            watcher.close()
        output = self.directory / f"watch-{next(self._numbers)}.txt"
        machine.watcher = Watcher(machine.process.endpoint, view.keys, view.revision, output)
        machine.watched = machine.lineage


def _key(number: int) -> str:
    return f"{PREFIX}{number:05}"


def _must_notice(machine: Machine) -> bool:
    """Whether the machine's watcher can be expected to have the right data or an error. etcd's
    client ignores cluster IDs, so it can't notice an empty or an older cluster at its endpoint."""
    lineage = machine.lineage
    if lineage is machine.watched:
        return True
    return lineage.is_recovery and lineage.number > machine.watched.number


def has_started(process: ServerProcess) -> bool:
    """Whether the member answers its peers, or has exited. A forced start opens the port early."""
    connection = HTTPConnection(process.host, process.peer_port, timeout=CALL_SECONDS)
    with suppress(OSError), closing(connection):
        connection.request("GET", "/members")
        connection.getresponse().close()
        return True
    return not process.running()


def is_refused_as_repetition(machine: Machine) -> bool:
    *_, last_start = machine.process.log_path.read_text().split("starting an etcd server")
    return REPEATED_REFILL in last_start


def _has_leader(machine: Machine) -> bool:
    """Unlike a linearizable read, this also works at a learner."""
    with suppress(grpc.RpcError):
        return bool(machine.member.maintenance.Status(rpc.StatusRequest(), CALL_SECONDS).leader)
    return False


def _read(machine: Machine) -> View | None:
    """Return None if the member doesn't answer, or if its leader changes meanwhile."""
    member = machine.member
    request = rpc.RangeRequest(key=PREFIX.encode(), range_end=b"\0", keys_only=True)
    try:
        before = member.maintenance.Status(rpc.StatusRequest(), CALL_SECONDS)
        found = member.kv.Range(request, CALL_SECONDS, REQUIRE_LEADER)
    except grpc.RpcError:
        return None
    if not before.leader or found.header.raft_term != before.raftTerm:
        return None
    return View(
        before.leader, found.header.revision, frozenset(kv.key.decode() for kv in found.kvs)
    )
