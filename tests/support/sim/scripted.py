"""A simulated cluster that a test controls step by step, without random faults."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from kvserver.limits import WORK_LIMITS, WorkLimits
from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.calls import StreamPipe
from tests.support.sim.clients import Caller, ClientContext
from tests.support.sim.cluster import Cluster
from tests.support.sim.faults import Profile
from tests.support.sim.leases import KEEP_ALIVE
from tests.support.sim.machine import Machine, Process, Settings, peer_url
from tests.support.sim.network import Link
from tests.support.sim.world import Violation

WAIT_SECONDS = 30.0


class Scripted:
    """A running simulated cluster with a leader and one client, which a test drives step by
    step."""

    def __init__(
        self,
        size: int = 3,
        seed: int = 1,
        *,
        is_restored: bool = False,
        work_limits: WorkLimits = WORK_LIMITS,
        **settings: Any,
    ) -> None:
        profile = Profile(
            size, (), Settings(**settings), 1, 3, 1.0, False, bump=0 if is_restored else None
        )
        profile = replace(profile, work_limits=work_limits)
        self.cluster = Cluster(seed, profile=profile, keeps_trace=True)
        self.world = self.cluster.world
        self.fabric = self.cluster.fabric
        cluster = self.cluster
        context = ClientContext(cluster.world, cluster.fabric, cluster.loop, cluster.history)
        self.client = Caller(context, "c0")
        for machine in self.machines:
            machine.start()
        self.until(lambda: all(p.is_serving for p in cluster.processes()))

    @property
    def machines(self) -> list[Machine]:
        return list(self.cluster.machines.values())

    @property
    def leader(self) -> Process:
        leader = self.cluster.leader()
        assert leader is not None
        return leader

    @property
    def followers(self) -> list[Process]:
        leader = self.leader
        return [process for process in self.cluster.processes() if process is not leader]

    def run(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def until(self, condition: Callable[[], bool], seconds: float = WAIT_SECONDS) -> None:
        """Advance time until the condition holds."""
        self.world.run_until(self.world.now + seconds, condition)
        if not condition():
            raise Violation("the condition never became true")

    def begin(self, target: str, request: Any) -> list[Any]:
        """Send a request; the response is appended to the returned list when it arrives."""
        answers: list[Any] = []

        async def work() -> None:
            answers.append(await self.client.ask(target, request))

        self.world.call_soon(self.cluster.loop, self.cluster.loop.create_task, work())
        return answers

    def ask(self, target: str, request: Any) -> Any:
        answers = self.begin(target, request)
        self.until(lambda: bool(answers))
        return answers[0]

    def renew(self, target: str, lease_id: int) -> list[int]:
        """Send one keep-alive; the TTL of the response is appended to the returned list."""
        answers: list[int] = []
        pipe = StreamPipe(
            self.fabric,
            self.cluster.loop,
            self.client.name,
            target,
            KEEP_ALIVE,
            lambda body: answers.append(rpc.LeaseKeepAliveResponse.FromString(body).TTL),
            lambda reason: None,
        )
        pipe.send(rpc.LeaseKeepAliveRequest(ID=lease_id).SerializeToString())
        return answers

    def add_learner(self) -> Process:
        """Add a learner, start it, and wait until it serves clients."""
        name = self.cluster.new_name()
        self.ask(self.leader.name, rpc.MemberAddRequest(peerURLs=[peer_url(name)], isLearner=True))
        machine = self.cluster.add_machine(name)
        machine.start()
        self.until(lambda: machine.has_served)
        assert machine.process is not None
        return machine.process

    def isolate(self, name: str) -> None:
        """Cut all links between this machine and the others."""
        others = [other for other in self.cluster.machines if other != name]
        links: set[Link] = {(name, other) for other in others}
        self.fabric.set_cut(links | {(other, name) for other in others})

    def heal(self) -> None:
        self.fabric.set_cut(())

    def close(self) -> None:
        """End the run."""
        self.cluster.close()
