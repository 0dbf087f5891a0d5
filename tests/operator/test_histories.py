"""The operator in random histories, and the planted bugs that those must reveal."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import Any

import pytest

from kvserver.operator import steps
from kvserver.operator.state import ClusterState, Image, Instance
from tests.operator.histories import run_history, settle
from tests.operator.world import World

pytestmark = pytest.mark.integration

HISTORIES = 3200
CHUNK = 100


@pytest.mark.parametrize("first", range(0, HISTORIES, CHUNK))
def test_cluster_loses_no_write_and_converges_after_random_faults_and_edits(first: int) -> None:
    for seed in range(first, first + CHUNK):
        try:
            run_history(World(3, seed=seed))
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error


def with_pods(state: ClusterState, **changes: Any) -> ClusterState:
    instances = [replace(i, pod=i.pod and replace(i.pod, **changes)) for i in state.instances]
    return replace(state, instances=tuple(instances))


class ObeysOldRequests(World):
    def observe(self) -> ClusterState:
        state = super().observe()
        request = state.recovery and replace(state.recovery, outage=state.outage)
        return replace(state, recovery=request)


class KeepsOutageWhileNotObserving(World):
    def restart_operator(self) -> None:
        outage = getattr(self, "outage", None)
        super().restart_operator()
        self.outage = outage or self.outage

    def observe(self) -> ClusterState:
        self.outage._last_observed_at = self.now
        return super().observe()


class TakesSilenceForQuorumLoss(World):
    def has_evidence(self, known: dict[str, bool], instances: tuple[Instance, ...]) -> bool:
        return True


class ForgetsRecoveryWithItsPod(World):
    def execute(self, step: steps.Step) -> None:
        super().execute(step)
        if isinstance(step, steps.StopPod) and self.pods[step.name].step.forces_new_cluster:
            self.volumes[step.name].is_recovering = False


class IgnoresEndedPods(World):
    def observe(self) -> ClusterState:
        return with_pods(super().observe(), has_ended=False)


class WaitsForTerminatingPods(World):
    def observe(self) -> ClusterState:
        return with_pods(super().observe(), is_overdue=False)


class GuessesProgramFromName(World):
    def check_image(self, instances: tuple[Instance, ...]) -> Image:
        image = super().check_image(instances)
        return replace(image, program="keydeck" if "keydeck" in image.name else "etcd")


class NotesImageBeforeConversion(World):
    def start_pod(self, step: steps.StartPod) -> None:
        super().start_pod(step)
        self.volumes[step.name].image = step.image


class KeepsFlagsOfFirstStart(World):
    def observe(self) -> ClusterState:
        return with_pods(super().observe(), may_start_empty=False)


class TakesAbsenceForRemoval(World):
    def observe(self) -> ClusterState:
        state = super().observe()
        listed = {member.name for member in state.members or ()}
        instances = [
            replace(found, is_retired=True, is_removed=True)
            if listed and found.has_joined and found.name not in listed
            else found
            for found in state.instances
        ]
        return replace(state, instances=tuple(instances))

    def is_stray(self, name: str) -> bool:
        return False  # so that the history continues until data is lost


class IgnoresWhoLeads(World):
    def observe(self) -> ClusterState:
        state = super().observe()
        members = state.members and tuple(replace(member, leader=1) for member in state.members)
        return replace(state, members=members)


class KeepsAlarmsOfRemovedMembers(World):
    def observe(self) -> ClusterState:
        return replace(super().observe(), stale_alarms=())


BUGS = {
    KeepsFlagsOfFirstStart: "founded a second cluster|has forgotten its log",
    TakesAbsenceForRemoval: "changed a stray cluster",
    IgnoresWhoLeads: "clients see the past",
    KeepsAlarmsOfRemovedMembers: "does not converge",
    ObeysOldRequests: "recovery for another outage",
    TakesSilenceForQuorumLoss: "has a quorum",
    ForgetsRecoveryWithItsPod: "two clusters serve clients|another outage|didn't remove",
    IgnoresEndedPods: "does not converge",
    WaitsForTerminatingPods: "does not converge",
    GuessesProgramFromName: "does not converge",
    NotesImageBeforeConversion: "does not converge",
}


@pytest.mark.parametrize("bug", BUGS)
@pytest.mark.system("planted-bugs")
def test_histories_find_a_planted_bug(bug: type[World]) -> None:
    with pytest.raises(AssertionError, match=BUGS[bug]):
        for seed in range(HISTORIES):
            run_history(bug(3, seed=seed))


def fail_again_while_the_operator_is_down(world: World) -> None:
    """Request a recovery, then let the cluster accept writes and fail again unobserved. Random
    histories rarely get there."""

    def run(*, members_start_after_seconds: float) -> None:
        for name in world.pods:
            world.kill_container(name, members_start_after_seconds)
        for _ in range(20):
            world.tick()

    settle(world)
    run(members_start_after_seconds=inf)
    world.request_recovery(min(world.pods))
    world.operator_down_until = inf
    run(members_start_after_seconds=0)
    world.operator_down_until = 0
    run(members_start_after_seconds=inf)


def test_recovery_request_expires_while_the_operator_does_not_observe() -> None:
    fail_again_while_the_operator_is_down(World(3))
    with pytest.raises(AssertionError, match="recovery for another outage"):
        fail_again_while_the_operator_is_down(KeepsOutageWhileNotObserving(3))
