"""A client that changes the membership: adds learners or voters, promotes, removes and replaces."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.clients import Caller, ClientContext
from tests.support.sim.machine import peer_url

if TYPE_CHECKING:
    from tests.support.sim.cluster import Cluster

MACHINES_MAX = 9


class Admin(Caller):
    """Makes one membership change at a time."""

    def __init__(self, context: ClientContext, name: str, cluster: Cluster) -> None:
        super().__init__(context, name)
        self._cluster = cluster
        self._is_busy = False
        self.timeout_seconds = 8.0

    def change_something(self) -> None:
        if not self._is_busy:
            self._is_busy = True
            self.world.call_soon(self.loop, self.loop.create_task, self._change())

    async def _change(self) -> None:
        try:
            leader = self._cluster.leader()
            if leader is None:
                return
            members = leader.core.state.membership.members()
            learners = [member for member in members if member.is_learner]
            voters = [member for member in members if not member.is_learner]
            target = self.rng.choice(self._cluster.serving_names())
            lost = [member.id for member in members if member.id in self._cluster.lost_members()]
            if lost:
                await self.ask(target, rpc.MemberRemoveRequest(ID=lost[0]))
                await self._add(target, is_learner=self.rng.random() < 0.7)
                return
            pick = self.rng.random()
            if learners and pick < 0.6:
                await self.ask(target, rpc.MemberPromoteRequest(ID=learners[0].id))
            elif self._may_remove(len(voters), pick):
                await self.ask(target, rpc.MemberRemoveRequest(ID=self.rng.choice(members).id))
            elif self._cluster.names_given < MACHINES_MAX:
                await self._add(target, is_learner=self.rng.random() < 0.7)
        finally:
            self._is_busy = False

    def _may_remove(self, voters: int, pick: float) -> bool:
        if self._cluster.profile.settings.has_damage:  # a damaged member needs two other voters
            return voters - sum(admin._is_busy for admin in self._cluster.admins) >= 3
        return voters > 3 or (pick < 0.3 and voters > 1)

    async def _add(self, target: str, *, is_learner: bool) -> None:
        """Add a member. Its machine is started even after an error, because the change may have
        been applied."""
        name = self._cluster.new_name()
        answer: Any = await self.ask(
            target, rpc.MemberAddRequest(peerURLs=[peer_url(name)], isLearner=is_learner)
        )
        if isinstance(answer, rpc.MemberAddResponse) or self._is_known(name):
            await asyncio.sleep(self.rng.uniform(0, 1.0))
            if name not in self._cluster.machines:
                self._cluster.restart(self._cluster.add_machine(name))

    def _is_known(self, name: str) -> bool:
        return any(
            peer_url(name) in member.peer_urls
            for process in self._cluster.processes()
            for member in process.core.state.membership.members()
        )
