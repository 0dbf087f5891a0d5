"""A simulated cluster: machines, network, clients, faults and checks.

`Cluster(seed).run()` is one run. It raises `Violation` if a check fails.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from kvserver.membership import Member
from kvserver.platform import failpoints
from kvserver.proto import kv_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.types import Role
from tests.support.models.linearizability import Operation, Start, check
from tests.support.sim.admin import Admin
from tests.support.sim.backup import Backup
from tests.support.sim.clients import Client, ClientContext, History
from tests.support.sim.damage import Damage
from tests.support.sim.faults import Nemesis, Profile, profile_of
from tests.support.sim.invariants import Invariants
from tests.support.sim.leases import LeaseClient, lease_faults
from tests.support.sim.locks import Contender, queue_faults
from tests.support.sim.loop import SimClock, SimLoop
from tests.support.sim.machine import Machine, Process, name_of
from tests.support.sim.network import Fabric
from tests.support.sim.shapes import Builder, DeadEnd
from tests.support.sim.users import USERS, Accounts, Operator, User
from tests.support.sim.watching import ResumingWatch
from tests.support.sim.world import Violation, World

SECONDS = 60.0
ELECTION_SECONDS = 1.0
LIVENESS_SECONDS = 10 * ELECTION_SECONDS
"""After the last fault every client must make progress within this time."""
REPAIR_SECONDS = 30.0
"""The additional time for a repair, which takes many round trips and may wait for timeouts."""
QUIET_SECONDS = 5.0
"""The time allowed for the last events to reach all members."""
REST_SECONDS = 0.3
"""The cluster counts as idle after this time without a new entry."""
FIRST_SECONDS = 3.0
"""The time allowed for electing the first leader and opening the client ports."""


class Cluster:
    """One simulation run: builds the cluster and its clients, injects faults, and checks the
    result."""

    def __init__(
        self,
        seed: int,
        *,
        seconds: float = SECONDS,
        keeps_trace: bool = False,
        profile: Profile | None = None,
    ) -> None:
        self.seed = seed
        self.seconds = seconds
        self.profile = profile or profile_of(seed)
        self.world = World(seed, keeps_trace=keeps_trace)
        self.fabric = Fabric(self.world)
        self.fabric.encodes = self.profile.encodes
        self.fabric.distance_seconds = self.profile.distance_seconds
        self.invariants = Invariants(self.world)
        self.history = History()
        self.founders = [f"m{number}" for number in range(1, self.profile.size + 1)]
        self.machines: dict[str, Machine] = {}
        self.names_given = self.profile.size
        for name in self.founders:
            self.add_machine(name)
        self.start = Start() if self.profile.bump is None else self._restore(self.profile.bump)
        self.loop = SimLoop(self.world, SimClock(self.world), self._client_failed, self._raise)
        context = ClientContext(
            self.world,
            self.fabric,
            self.loop,
            self.history,
            self.serving_names,
            self.profile.has_range_streams,
        )
        self.clients = [
            Client(context, f"c{number}", self.profile.pause_seconds, self.profile.keys)
            for number in range(1, self.profile.clients + 1)
        ]
        self.lease_clients = [LeaseClient(context, f"l{number}") for number in (1, 2)]
        self.contenders = [
            Contender(context, f"q{number}", self.invariants)
            for number in range(1, self.profile.contenders + 1)
        ]
        # After a restore, watchers resume at revisions of the old cluster.
        resumed = 0 if self.profile.bump is None else 2
        self.watches = [
            ResumingWatch(
                self.world,
                self.fabric,
                self.loop,
                f"w{number}",
                self.serving_names,
                lambda: self.invariants.compacted,
                resumed,
            )
            for number in range(1, 4)
        ]
        self.admins = [Admin(context, f"adm{number}", self) for number in (1, 2)]
        self.builder = Builder(context, "adm", self)
        self.accounts = Accounts()
        self.users: list[User] = []
        self.operators: list[Operator] = []
        if self.profile.has_auth:
            self._add_users(context)
        self.client_names = [
            *(caller.name for caller in (*self.clients, *self.lease_clients, *self.users)),
            *(contender.name for contender in self.contenders),
            *(watch.name for watch in self.watches),
        ]
        self.nemesis = Nemesis(self, self.profile)
        self.damage = Damage(self)
        self._healed = self._repaired = 0.0

    def _restore(self, bump: int) -> Start:
        backup = Backup(self.world.rng("backup"), self.profile.keys, bump)
        backup.restore(list(self.machines.values()))
        self.invariants.restored(backup.events(), backup.start.revision, len(self.founders))
        return backup.start

    def _callers(self) -> list[Any]:
        return [*self.clients, *self.lease_clients, *self.operators, *self.users, *self.contenders]

    def _add_users(self, context: ClientContext) -> None:
        self.operators = [Operator(context, "op", self.accounts)]
        self.users = [
            User(context, f"u{number}", name, self.accounts, self.invariants.auth)
            for number, name in enumerate((*USERS, USERS[0]), 1)
        ]
        self.invariants.auth.users = frozenset(USERS)

    def _client_failed(self, reason: str) -> None:
        raise Violation(f"the clients died: {reason}")

    def _raise(self, error: BaseException) -> None:
        raise Violation(f"a client failed: {error!r}") from error

    # -- machines

    def add_machine(self, name: str) -> Machine:
        machine = Machine(
            self.world,
            self.fabric,
            self.invariants,
            replace(self.profile.settings, work_limits=self.profile.work_limits),
            name,
            self.founders,
        )
        self.machines[name] = machine
        return machine

    def new_name(self) -> str:
        """Return an unused machine name."""
        self.names_given += 1
        return f"m{self.names_given}"

    def start_missing(self) -> None:
        """Start added members that aren't running, because their admin missed the response or they
        found no member to join. Otherwise a single member that added a second voter would wait
        forever."""
        for process in self.processes():
            for member in process.core.state.membership.members():
                name = name_of(member.peer_urls)
                self.restart(self.machines.get(name) or self.add_machine(name))

    def restart(self, machine: Machine) -> None:
        if not (machine.is_up or machine.is_removed or machine.repairing):
            machine.start()

    def serving_names(self) -> list[str]:
        """Return the names of the machines that may run a member. Clients choose among them."""
        return sorted(name for name, m in self.machines.items() if not m.is_removed)

    def processes(self) -> list[Process]:
        return [machine.process for machine in self.machines.values() if machine.process]

    def leader(self) -> Process | None:
        """The leader of the highest term, or None."""
        leaders = [p for p in self.processes() if p.core.member.node.role is Role.LEADER]
        return max(leaders, key=lambda process: process.core.member.node.term, default=None)

    # -- the run

    def run(self) -> None:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            self._run()
        except DeadEnd:
            self._wait_until_idle()
            self._check_history(self.invariants.truth())
        finally:
            self.close()
            if was_enabled:
                gc.enable()

    def close(self) -> None:
        """Cancel everything that is still running."""
        failpoints.disarm_all()
        for machine in self.machines.values():
            if (process := machine.process or machine.repairing) is not None:
                process.kill()
        self.loop.kill()

    def _run(self) -> None:
        world = self.world
        world.trace("*", f"seed {self.seed}: {self.profile}")
        for machine in self.machines.values():
            machine.start()
        world.run_until(FIRST_SECONDS)
        for client in self._callers():
            world.call_soon(self.loop, self.loop.create_task, client.run())
        for watch in self.watches:
            world.call_soon(self.loop, watch.open)
        self.nemesis.start()
        if self.profile.goals:
            world.call_soon(self.loop, self.loop.create_task, self.builder.run())
        if self.profile.settings.has_damage:
            self.damage.start()
        end_of_faults = max(self.seconds - LIVENESS_SECONDS - QUIET_SECONDS, FIRST_SECONDS + 1)
        world.run_until(end_of_faults)
        self.nemesis.stop()
        self.damage.stop()
        self.builder.is_stopped = True
        for seconds in (0.5, 2.0):
            world.call_later(seconds, self.fabric, self.start_missing)
        for watch in self.watches:
            watch.settle()
        self._check_progress()
        world.run_until(world.now + REPAIR_SECONDS, self._is_repaired)
        self._wait_until_idle()
        self._run_final_checks()

    def _check_progress(self) -> None:
        """Check liveness: every client's requests must eventually succeed (Raft thesis §3.9)."""
        if self.profile.distance_seconds:  # a vote takes half a timeout, so votes are often split
            self.world.run_until(self.world.now + 3 * LIVENESS_SECONDS, lambda: bool(self.leader()))
        healed = self._healed = self.world.now

        def has_progress(name: str) -> bool:
            return any(
                operation.client == name
                and operation.is_acknowledged
                and operation.invoked >= healed
                for operation in reversed(self.history.operations[-2000:])
            )

        waiting = {client.name for client in self.clients}

        def all_done() -> bool:
            waiting.difference_update([name for name in waiting if has_progress(name)])
            return not waiting

        self.world.run_until(healed + LIVENESS_SECONDS, self._is_repaired)
        self._repaired = self.world.now  # a repair ends a term, and with it the waiting reads
        self.world.run_until(healed + LIVENESS_SECONDS)
        if self.operators and not all_done():
            # As in etcd, every change of a role rejects the writes that are in flight. With distant
            # members, a series of changes rejects all writes.
            for operator in self.operators:
                operator.is_stopped = True
            self.world.run_until(self.world.now + LIVENESS_SECONDS)
        if not all_done():
            if self._only_damaged_member_knows_third_voter():
                raise DeadEnd
            raise Violation(
                f"{sorted(waiting)} made no progress in {LIVENESS_SECONDS:.0f} s without faults"
            )
        if self.leader() is None:
            raise Violation("there is no leader although no fault is left")

    def _only_damaged_member_knows_third_voter(self) -> bool:
        """Whether the cluster has three voters, but every running member still counts two, one of
        which can't be repaired without a majority."""

        def voters(members: Iterable[Member]) -> list[Machine]:
            return [self.machines[name_of(m.peer_urls)] for m in members if not m.is_learner]

        known = [
            voters(process.core.member.state.membership.members()) for process in self.processes()
        ]
        return (
            len(voters(self.invariants.members)) == 3
            and bool(known)
            and all(len(own) == 2 and any(m.needs_majority for m in own) for own in known)
        )

    def _is_repaired(self) -> bool:
        return not any(m.is_damaged and not m.is_removed for m in self.machines.values())

    def _wait_until_idle(self) -> None:
        for client in self._callers():
            client.is_stopped = True
        self.world.run_until(self.world.now + QUIET_SECONDS)
        for _ in range(20):  # a lease may expire at any time
            known = self.invariants.raft.applied_max
            self.world.run_until(self.world.now + REST_SECONDS + 2 * self.fabric.distance_seconds)
            if self.invariants.raft.applied_max == known:
                return

    def _run_final_checks(self) -> None:
        leader = self.leader()
        assert leader is not None
        faults = [*self._unequal(leader), *self.invariants.transfers.faults(self._healed)]
        faults += self._unanswered_reads()
        truth = self.invariants.truth()
        last = self.invariants.revision
        for watch in self.watches:
            faults += watch.faults(truth, self.invariants.compacted, last)
        faults += lease_faults(self.lease_clients, self.invariants, self._healed)
        faults += queue_faults(self.contenders, self.history, self.start, truth)
        if faults:
            raise Violation("\n".join(faults[:5]))
        self._check_history(truth)

    def _check_history(self, truth: dict[int, list[kv_pb2.Event]]) -> None:
        report = check(self._operations(), start=self.start, events=truth)
        if not report.is_linearizable:
            raise Violation(str(report)[:4000])

    def _unanswered_reads(self) -> list[str]:
        """Report reads that timed out long after the last fault."""
        # A read can use up its time at a member whose repair outlasts the check of progress.
        late_repairs = [machine.repaired_at for machine in self.machines.values()]
        settled = max(self._healed + LIVENESS_SECONDS / 2, self._repaired, *late_repairs)
        # Among distant members, signing in again takes most of a read's time.
        slow = [user.name for user in self.users] if self.profile.distance_seconds else []
        return [
            f"{read.client} got no response from {read.member} to a read at {read.invoked:.3f}"
            for read in self.history.operations
            if isinstance(read.request, rpc.RangeRequest)
            and read.invoked > settled
            and read.is_unknown
            and read.client not in slow
        ]

    def _unequal(self, leader: Process) -> list[str]:
        """Report differences between the members of the idle cluster."""
        core = leader.core
        members = {
            member.id
            for member in core.state.membership.members()
            if any(url in self.fabric.urls for url in member.peer_urls)
        }
        by_id = {process.member_id: process for process in self.processes()}
        faults = []
        places = set()
        for member in sorted(members):
            process = by_id.get(member)
            if process is None and member in self.lost_members():
                continue
            if process is None:
                faults.append(f"member {member:x} of the cluster does not run")
                continue
            applied = process.core.member.apply_loop.applied_index
            if applied < core.member.node.committed:
                faults.append(
                    f"{process.name} has applied {applied} of {core.member.node.committed}"
                )
                continue
            places.add(self.invariants.check_hash(process))
        if len(places) > 1:
            faults.append(f"members are at different revisions: {sorted(places)}")
        return faults

    def lost_members(self) -> set[int]:
        """Return the IDs of the members that can't start because their disks are damaged."""
        return {member for member, name in self.fabric.names.items() if self.machines[name].is_lost}

    def _operations(self) -> list[Operation]:
        """Return all client operations, plus a revoke for each lease that expired."""
        return [*self.history.operations, *expiries(self.history)]


def expiries(history: History) -> list[Operation]:
    found: list[Operation] = []
    for operation in history.operations:
        answer: Any = operation.response
        if isinstance(answer, rpc.LeaseGrantResponse):
            revoke = rpc.LeaseRevokeRequest(ID=answer.ID)
            found.append(Operation("expiry", operation.member, revoke, operation.invoked))
    return found
