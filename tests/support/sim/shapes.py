"""An administrator who builds clusters as people do: grows them from one member, shrinks them to
one, and forces a survivor to form a new cluster. The other faults of the run continue meanwhile."""

from __future__ import annotations

import asyncio

from kvserver.membership import Member
from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.admin import Admin
from tests.support.sim.machine import Machine, name_of, peer_url

FORCE = 0
"""The goal of destroying all members but one, which is started with `--force-new-cluster`."""
SHAPES = (
    (1, (2,)),
    (1, (3,)),
    (1, (3,)),
    (1, (3,)),
    (1, (5,)),
    (1, (2, 1, 2, 1, 2)),
    (3, (1,)),
    (3, (1, 3)),
    (3, (FORCE, 3)),
    (5, (FORCE, 2, FORCE, 3)),
)
"""The number of founders, and the numbers of voters that the cluster is brought to, in turn."""


class DeadEnd(Exception):
    """Damaged members that have kept their files are needed for a quorum, and no other member is
    known to have every write. People would restore a backup now."""


class Builder(Admin):
    """Pursues the goals of the run's profile, one change at a time."""

    async def run(self) -> None:
        self.loop.create_task(self._look_after_machines())
        for goal in self._cluster.profile.goals:
            await asyncio.sleep(self.rng.uniform(0, 6))
            while not self.is_stopped:
                if await self._approach(goal):
                    break
                await asyncio.sleep(self.rng.choice((0.05, 0.05, 0.3, 1.0)))

    async def _approach(self, goal: int) -> bool:
        """Take one step towards `goal`, or return True if it is reached."""
        cluster, rng = self._cluster, self.rng
        if goal == FORCE:
            return self._force_new_cluster()
        members = cluster.invariants.members
        learners = [member for member in members if member.is_learner]
        voters = len(members) - len(learners)
        target = name_of(rng.choice(members).peer_urls)
        if voters > goal:
            await self.ask(target, rpc.MemberRemoveRequest(ID=rng.choice(members).id))
        elif voters == goal:
            return True
        elif learners:
            await self._promote(target, learners[0])
        else:
            urls = [peer_url(f"m{len(cluster.machines) + 1}")]
            await self.ask(
                target, rpc.MemberAddRequest(peerURLs=urls, isLearner=rng.random() < 0.8)
            )
        return False

    async def _promote(self, target: str, learner: Member) -> None:
        """Try to promote a learner. The faults that matter most at this moment are made likely."""
        cluster = self._cluster
        machine, leader = cluster.machines.get(name_of(learner.peer_urls)), cluster.leader()
        if machine is None or leader is None or not machine.has_served:
            if self.rng.random() < 0.9:
                return
        elif cluster.profile.settings.has_damage and self.rng.random() < 0.6:
            cluster.damage.inject(machine)
        elif self.rng.random() < 0.7:
            cluster.nemesis.stall_applying(leader)
            self.loop.create_task(self.ask(leader.name, rpc.PutRequest(key=b"backlog")))
        await asyncio.sleep(self.rng.choice((0.002, 0.01, 0.2)))
        await self.ask(target, rpc.MemberPromoteRequest(ID=learner.id))

    async def _look_after_machines(self) -> None:
        """Start new members and damaged ones that have given up, switch off removed ones, and
        follow the guide's advice when damage has left the cluster without a majority."""
        cluster, stuck_since = self._cluster, self.world.now
        while True:
            await asyncio.sleep(self.rng.uniform(0, 1))
            members = {name_of(member.peer_urls): member for member in cluster.invariants.members}
            for name in members.keys() - cluster.machines.keys():
                cluster.restart(cluster.add_machine(name))
            for name, machine in cluster.machines.items():
                has_joined = machine.start_count > machine.failed_joins
                if name in members and (machine.needs_majority or not has_joined):
                    cluster.restart(machine)
                elif name not in members and self.rng.random() < 0.5:
                    self._switch_off(machine)
            voters = [cluster.machines[n] for n, member in members.items() if not member.is_learner]
            if 2 * sum(machine.needs_majority for machine in voters) < len(voters):
                stuck_since = self.world.now
            elif self.world.now > stuck_since + 3:
                self.world.end(DeadEnd())
                return
            elif self.world.now > stuck_since + 1 and self._force_new_cluster():
                stuck_since = self.world.now

    def _switch_off(self, machine: Machine) -> None:
        machine.is_removed = True
        machine.crash("switched off")

    def _force_new_cluster(self) -> bool:
        """Destroy all members but one, and force that one to form a new cluster. Return False if no
        intact member knows of every commit: the others lose writes, as documented."""
        cluster = self._cluster
        committed = max(cluster.invariants.raft.committed, default=0)
        names = [name_of(member.peer_urls) for member in cluster.invariants.members]
        fit = [
            process.machine
            for process in cluster.processes()
            if process.name in names
            and process.is_serving
            and not process.machine.is_damaged
            and process.core.recovered.backend.durable_index >= committed
        ]
        if not fit:
            return False
        survivor = self.rng.choice(fit)
        self.world.trace(survivor.name, "is forced to form a new cluster")
        for machine in cluster.machines.values():
            if machine is not survivor:
                self._switch_off(machine)
        survivor.crash("stopped")
        cluster.invariants.new_cluster_forced(survivor.name, committed)
        survivor.is_forced = True
        cluster.restart(survivor)
        return True
