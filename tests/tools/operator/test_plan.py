"""The operator's decisions (spec/operator.md R1 to R8), against a model of a cluster."""

from __future__ import annotations

import pytest

from kvserver.tools.operator.plan import plan
from kvserver.tools.operator.steps import RemoveMember, Step, Wait
from tests.tools.operator.world import BAD_REVISION, World

HISTORIES = 2000
CHUNK = 250
SETTLED_TICKS = 5


def run(world: World, ticks: int = 400) -> None:
    """Run the operator's steps until the cluster matches its spec and stays so."""
    settled = 0
    for _ in range(ticks):
        step = plan(world.observe())
        settled = settled + 1 if type(step) is Step else 0
        if settled == SETTLED_TICKS:
            return
        if type(step) not in (Step, Wait):
            world.do(step)
        world.tick()
    raise AssertionError(f"does not converge: {plan(world.observe())!r}")


def check_settled(world: World) -> None:
    names = {entry.name for entry in world.members}
    assert len(names) == world.replicas
    assert not any(entry.is_learner for entry in world.members)
    assert set(world.pods) == names
    assert {name for name, volume in world.volumes.items() if not volume.is_retired} == names
    assert {pod.revision for pod in world.pods.values()} == {world.revision}
    assert not any(pod.forces for pod in world.pods.values())


@pytest.mark.parametrize("replicas", [1, 2, 3, 5])
def test_new_cluster_grows_to_the_requested_number_of_members(replicas: int) -> None:
    world = World(replicas)
    run(world)
    check_settled(world)


def test_restarted_pod_rejoins_as_the_same_member() -> None:
    world = World(3)
    run(world)
    before = [(entry.id, entry.name) for entry in world.members]
    world.end_pod(before[0][1])
    world.tick()
    run(world)
    assert [(entry.id, entry.name) for entry in world.members] == before


def test_member_that_lost_its_volume_is_replaced_after_a_waiting_period() -> None:
    world = World(3)
    run(world)
    lost = world.members[1].name
    world.lose_volume(lost)
    lost_at = world.now
    while not isinstance(step := plan(world.observe()), RemoveMember):
        if not isinstance(step, Wait):
            world.do(step)
        world.tick()
    assert step.name == lost
    assert world.now - lost_at >= 10
    run(world)
    check_settled(world)
    assert lost not in world.volumes


def test_scaling_to_zero_replicas_keeps_the_data() -> None:
    world = World(3)
    run(world)
    writes, volumes = world.acknowledged, set(world.volumes)
    world.replicas = 0
    run(world)
    assert not world.pods and set(world.volumes) == volumes
    world.replicas = 3
    run(world)
    check_settled(world)
    assert world.acknowledged >= writes


def test_rolling_update_replaces_the_leader_last() -> None:
    world = World(3)
    run(world)
    first_leader = world.leader
    world.revision = "r2"
    stopped = []
    for _ in range(200):
        step = plan(world.observe())
        if type(step) is Step:
            break
        if not isinstance(step, Wait):
            stopped += [step.name] if type(step).__name__ == "StopPod" else []
            world.do(step)
        world.tick()
    check_settled(world)
    (leader,) = [entry.name for entry in world.members if entry.id == first_leader]
    assert len(stopped) == 3 and stopped[-1] == leader


def test_rolling_update_stops_at_the_first_member_that_does_not_come_back() -> None:
    world = World(3)
    run(world)
    world.revision = BAD_REVISION
    for _ in range(100):
        step = plan(world.observe())
        if not isinstance(step, Wait):
            world.do(step)
        world.tick()
    assert isinstance(step, Wait) and step.is_problem
    assert [pod.revision for pod in world.pods.values()].count(BAD_REVISION) == 1
    assert world.has_quorum()
    world.revision = "r3"
    run(world)
    check_settled(world)


def test_single_member_with_bad_settings_recovers_after_the_spec_is_corrected() -> None:
    world = World(1)
    run(world)
    world.revision = BAD_REVISION
    for _ in range(20):
        step = plan(world.observe())
        if not isinstance(step, Wait):
            world.do(step)
        world.tick()
    assert not world.has_quorum()
    world.revision = "r3"
    run(world)
    check_settled(world)


def test_operator_changes_nothing_after_quorum_loss_until_recovery_is_requested() -> None:
    world = World(3)
    run(world)
    kept, *others = [entry.name for entry in world.members]
    for name in others:
        world.lose_volume(name)
    for _ in range(50):
        step = plan(world.observe())
        assert isinstance(step, Wait), step
        world.tick()
    assert step.is_problem and "No quorum" in str(step)

    world.recover_from = kept
    run(world)
    check_settled(world)
    assert kept in {entry.name for entry in world.members}


def test_operator_does_not_start_recovery_if_no_member_is_reachable() -> None:
    world = World(3)
    run(world)
    world.recover_from = world.members[0].name
    world.is_unreachable = True
    assert isinstance(plan(world.observe()), Wait)


def test_recovery_from_an_unknown_member_is_rejected() -> None:
    world = World(3)
    run(world)
    kept, *others = [entry.name for entry in world.members]
    for name in others:
        world.lose_volume(name)
    world.recover_from = "nobody"
    for _ in range(5):
        world.tick()
    step = plan(world.observe())
    assert isinstance(step, Wait) and kept in str(step)


def history(seed: int) -> None:
    """Apply random faults and spec edits, then check that the cluster converges."""
    world = World(3, seed=seed)
    rng = world.random
    for _ in range(rng.randint(20, 150)):
        step = plan(world.observe())
        if type(step) is not Step and not isinstance(step, Wait):
            world.do(step)
        world.tick()
        world.is_unreachable = rng.random() < 0.1
        fault = rng.random()
        names = [entry.name for entry in world.members]
        if fault < 0.05 and world.pods:
            world.end_pod(rng.choice(sorted(world.pods)))
        elif fault < 0.08 and names:
            name = rng.choice(names)
            if name in world.volumes and world.is_formed and world.may_lose(name):
                world.lose_volume(name)
        elif fault < 0.12:
            world.replicas = rng.choice([0, 1, 2, 3, 3, 4, 5])
        elif fault < 0.16:
            world.revision = rng.choice(["r1", "r2", "r3", BAD_REVISION])
    world.is_unreachable = False
    world.revision = "last"
    world.replicas = rng.choice([1, 3, 5])
    run(world, 1500)
    check_settled(world)


@pytest.mark.parametrize("first", range(0, HISTORIES, CHUNK))
def test_cluster_reaches_its_desired_state_after_random_faults_and_spec_changes(first: int) -> None:
    """The operator never bootstraps a second cluster, never breaks the quorum and loses no
    write."""
    for seed in range(first, first + CHUNK):
        try:
            history(seed)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
