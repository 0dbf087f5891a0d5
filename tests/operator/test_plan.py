"""The operator's decisions (spec/operator.md R1 to R8, R17), against a model of a cluster."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import inf

import pytest

from kvserver.operator import steps
from kvserver.operator.images import evaluate_image
from kvserver.operator.plan import disagreement, plan, recovery_refusal, serving
from kvserver.operator.state import Member, Pod, Recovery
from kvserver.operator.steps import Step, Wait
from kvserver.raft.errors import DIVERGED
from tests.operator.histories import settle
from tests.operator.world import (
    BAD_SETTINGS,
    ETCD,
    ISOLATING_SETTINGS,
    KEYDECK,
    MISSING,
    REFUSING_SETTINGS,
    REPLACE_AFTER_SECONDS,
    UNREADY_SETTINGS,
    World,
)


def settled(replicas: int = 3) -> World:
    world = World(replicas)
    settle(world)
    return world


def actions(world: World, ticks: int = 60) -> list[Step]:
    """Run the operator and return the steps that changed something."""
    return [step for _ in range(ticks) if (step := world.tick()) and step.is_action]


def without_quorum() -> tuple[World, str]:
    """Return a cluster that has lost two of three volumes, and the remaining member."""
    world = settled()
    kept, *others = world.cluster.members
    for name in others:
        world.lose_volume(name)
    assert not actions(world)
    return world, kept


@pytest.mark.parametrize("replicas", [1, 2, 3, 5])
def test_new_cluster_grows_to_the_requested_number_of_members(replicas: int) -> None:
    settled(replicas)


@pytest.mark.parametrize("fault", [World.delete_pod, World.evict])
def test_deleted_or_ended_pods_return_as_the_same_members(
    fault: Callable[[World, str], None],
) -> None:
    world = settled()
    before = dict(world.cluster.members)
    for name in before:
        fault(world, name)
    settle(world)
    assert world.cluster.members == before


@pytest.mark.parametrize("fault", [World.lose_volume, lambda w, name: w.fail_node(name, inf)])
def test_lost_member_is_replaced_after_a_waiting_period(
    fault: Callable[[World, str], None],
) -> None:
    world = settled()
    lost = list(world.cluster.members)[1]
    world.kill_container(lost, inf)  # the time before the loss doesn't count
    assert not actions(world)
    lost_at = world.now
    fault(world, lost)
    while world.now < lost_at + REPLACE_AFTER_SECONDS:
        assert isinstance(world.tick(), Wait)
    settle(world)
    assert lost not in world.cluster.members


def test_lost_member_is_replaced_although_the_clock_was_ahead_when_it_was_lost() -> None:
    world = settled()
    lost = list(world.cluster.members)[1]
    world.lose_volume(lost)
    world.lost_since = {lost: world.now + 10**8}
    assert isinstance(world.tick(), Wait)
    settle(world)
    assert lost not in world.cluster.members


def test_member_that_keeps_crashing_is_reported_but_not_replaced() -> None:
    world = settled()
    world.kill_container(next(iter(world.pods)), inf)
    assert not actions(world, 200)
    step = world.tick()
    assert isinstance(step, Wait) and step.is_problem


def test_ended_pod_that_holds_a_deleted_volume_stays_while_there_is_no_quorum() -> None:
    world = settled(1)
    (name,) = world.volumes
    world.volumes[name].is_deleted = True
    world.evict(name)
    assert not actions(world)


def test_only_member_gets_a_successor_before_its_deleted_volume_is_released() -> None:
    world = settled(1)
    cluster, (old,) = world.cluster, world.volumes
    world.volumes[old].is_deleted = True
    world.settings = "s2"
    settle(world)
    assert world.cluster is cluster and old not in world.volumes


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_member_whose_volume_is_emptied_neither_founds_nor_joins_a_cluster(replicas: int) -> None:
    for index in range(replicas):
        world = settled(replicas)
        name = list(world.pods)[index]
        world.empty_volume(name)
        assert not actions(world)
        world.delete_pod(name)
        actions(world)
        assert world.volumes[name].cluster is None


def test_authentication_is_on_before_a_new_cluster_serves_clients() -> None:
    world = World(3)
    while not world.was_formed:
        world.tick()
    assert world.cluster.password


def test_restored_cluster_gets_no_clients_before_authentication_is_on() -> None:
    world = settled(1)
    world.cluster.password = ""
    (name,) = serving(world.observe())  # a running cluster keeps them
    world.pods[name].has_clients = False
    assert not serving(world.observe())


def test_split_cluster_is_left_alone_until_the_user_retires_the_stray_volume() -> None:
    world = settled()
    cluster, (first, second, third) = world.cluster, world.pods
    world.roll_back_volume(first)
    assert not actions(world, 5)
    world.replicas, world.settings = 1, "s2"
    world.evict(second)
    assert {type(step) for step in actions(world)} == {steps.StopPod, steps.StartPod}
    assert disagreement(world.observe())
    assert {name for name, pod in world.pods.items() if pod.has_clients} == {second, third}
    world.volumes[first].is_retired = True
    settle(world)
    assert world.cluster is cluster and first in world.volumes


def test_second_leader_is_a_split_although_the_member_list_is_unreadable() -> None:
    state = settled().observe()
    first, second, third = (member.name for member in state.voters)
    state = replace(state, members=None, leaders=(first, second))
    assert plan(state) == Wait(disagreement(state), True) and serving(state) == {third}


def test_member_that_the_user_has_removed_keeps_its_volume_and_the_others_their_clients() -> None:
    world = settled()
    *others, removed = world.pods
    del world.cluster.members[removed]
    assert not actions(world)
    assert [name for name, pod in world.pods.items() if pod.has_clients] == others
    world.lose_volume(removed)
    settle(world)


def test_volumes_of_removed_members_are_kept() -> None:
    world = settled(5)
    world.replicas = 1
    settle(world)
    assert sum(volume.is_retired for volume in world.volumes.values()) == 4


@pytest.mark.parametrize("replicas", [1, 3])
def test_member_that_an_alarm_names_stays_until_the_user_retires_it(replicas: int) -> None:
    world = settled()
    name, entry = next(iter(world.cluster.members.items()))
    world.cluster.corrupt.add(entry.id)
    world.replicas = replicas
    assert not actions(world)
    world.volumes[name].is_retired = True
    settle(world)
    assert name not in world.cluster.members


def test_unschedulable_pod_gets_corrected_settings_although_its_first_node_is_gone() -> None:
    """A network volume outlives the node for which it was provisioned."""
    state = settled(1).observe()
    (only,) = state.instances
    only = replace(only, has_data=False, pod=Pod("old", is_ready=False, problem="Unschedulable"))
    assert isinstance(plan(replace(state, members=None, instances=(only,))), steps.UpdatePod)


def test_scaling_to_zero_replicas_keeps_the_data() -> None:
    world = settled()
    cluster, volumes = world.cluster, set(world.volumes)
    for world.replicas in (0, 3):
        settle(world)
        assert world.cluster is cluster and set(world.volumes) == volumes


def test_rolling_update_replaces_the_leader_last() -> None:
    world = settled()
    (leader,) = [name for name, e in world.cluster.members.items() if e.id == world.cluster.leader]
    world.settings = "s2"
    stopped = [step.name for step in actions(world) if isinstance(step, steps.UpdatePod)]
    assert len(stopped) == 3 and stopped[-1] == leader


@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize("settings", [BAD_SETTINGS, REFUSING_SETTINGS, UNREADY_SETTINGS])
def test_rolling_update_stops_at_the_first_failing_member_until_the_spec_is_corrected(
    replicas: int, settings: str
) -> None:
    world = settled(replicas)
    world.settings = settings
    actions(world)
    assert [pod.settings for pod in world.pods.values()].count(settings) == 1
    world.settings = "s3"
    settle(world)


@pytest.mark.integration
@pytest.mark.parametrize("fault", [World.delete_pod, World.evict])
def test_bad_settings_stay_on_one_member_although_the_others_restart(
    fault: Callable[[World, str], None],
) -> None:
    world = settled()
    world.settings = BAD_SETTINGS
    actions(world)
    for name in list(world.pods):
        fault(world, name)
        actions(world)
        assert len(world.serving(world.cluster)) == 2


@pytest.mark.parametrize("settings", [BAD_SETTINGS, ISOLATING_SETTINGS])
@pytest.mark.parametrize("is_crashing", [False, True])
def test_bad_settings_stay_on_one_member_although_another_is_down_for_long(
    settings: str, is_crashing: bool
) -> None:
    world = settled()
    world.settings = settings
    actions(world)
    name = world.serving(world.cluster)[0]
    world.kill_container(name, 200)
    world.pods[name].is_crashing = is_crashing
    assert not actions(world) and world.has_quorum()
    world.settings = "s1"
    settle(world)


def test_bad_settings_stay_on_one_member_although_the_cluster_is_made_smaller() -> None:
    world = settled()
    world.settings = BAD_SETTINGS
    actions(world)
    world.replicas = 2
    assert not actions(world) and world.has_quorum()
    world.settings = "s1"
    settle(world)


def test_new_settings_reach_all_members_of_a_cluster_that_is_down() -> None:
    """For example a higher memory limit, with which one member alone still isn't ready."""
    world = settled()
    for name in world.pods:
        world.kill_container(name, inf)
        world.pods[name].is_crashing = True
    world.settings = "s2"
    settle(world)


def test_members_keep_their_image_while_the_new_one_is_missing() -> None:
    world = settled()
    world.image = MISSING
    assert not actions(world)
    world.evict(next(iter(world.pods)))
    actions(world)
    assert len(world.serving(world.cluster)) == 3
    assert {pod.step.image for pod in world.pods.values()} == {KEYDECK}


@pytest.mark.parametrize(("image", "conversions"), [(ETCD, 3), ("store:2", 0)])
def test_data_is_converted_only_for_etcd(image: str, conversions: int) -> None:
    world = settled()
    world.image = image
    starts = [step for step in actions(world) if isinstance(step, steps.StartPod)]
    assert len(starts) == 3 and sum(step.converts_to_etcd for step in starts) == conversions


@pytest.mark.parametrize("replicas", [1, 3])
def test_image_of_a_lower_minor_version_changes_no_pod(replicas: int) -> None:
    world = settled(replicas)
    world.image = ETCD
    older = evaluate_image(ETCD, "etcd Version: 3.6.1", "3.7.5")
    step = plan(replace(world.observe(), image=older))
    assert isinstance(step, Wait) and step.is_problem
    name = next(iter(world.pods))
    del world.pods[name]
    assert plan(replace(world.observe(), image=older)) == steps.StartPod(name, KEYDECK)


def test_learner_that_failed_to_join_gets_another_image_on_a_new_volume() -> None:
    world = settled(1)
    world.replicas = 2
    while not isinstance(step := world.tick(), steps.StartPod):
        pass
    world.kill_container(step.name, inf)
    world.pods[step.name].is_crashing = True
    world.image = ETCD
    settle(world)
    assert step.name not in world.cluster.members


def test_learner_over_its_quota_is_not_promoted(monkeypatch: pytest.MonkeyPatch) -> None:
    world = settled(1)
    world.replicas = 2
    monkeypatch.setattr("tests.operator.world.Member", partial(Member, promotion_obstacle="full"))
    taken = [world.tick() for _ in range(30)]
    assert not any(isinstance(step, steps.Promote) for step in taken)
    assert taken[-1] == Wait("full", is_problem=True)


def test_recovery_runs_once_although_the_request_stays() -> None:
    world, kept = without_quorum()
    world.request_recovery(kept)
    settle(world)
    recovered = world.cluster
    assert kept in recovered.members
    for is_recreated in (False, True):
        if is_recreated:
            world.delete_and_apply()
        actions(world, 10)
        for name in world.pods:
            world.kill_container(name, 300)
        assert not actions(world, 50)
        assert "another outage" in recovery_refusal(world.observe())
        settle(world)
    assert world.cluster is recovered


def test_interrupted_recovery_is_canceled_if_the_quorum_has_returned() -> None:
    world = settled()
    cluster, (chosen, *others) = world.cluster, world.pods
    for name in world.pods:
        world.kill_container(name, inf)
    assert not actions(world)
    world.request_recovery(chosen)
    assert isinstance(world.tick(), steps.StopPod)
    world.operator_down_until = world.now + 100
    for name in (chosen, *others):
        world.kill_container(name, 0)
    settle(world)
    assert world.cluster is cluster


def test_recovery_can_be_withdrawn_until_all_pods_have_ended() -> None:
    world, kept = without_quorum()
    cluster = world.cluster
    world.request_recovery(kept)
    assert isinstance(world.tick(), steps.StopPod)
    world.recovery = None
    assert [type(step) for step in actions(world)] == [steps.StartPod]
    assert world.cluster is cluster


def test_recovery_does_not_wait_for_pods_on_failed_nodes() -> None:
    world = settled()
    kept, *others = world.cluster.members
    for name in others:
        world.fail_node(name, inf)
    assert not actions(world)
    world.request_recovery(kept)
    settle(world)


def test_recovery_from_a_member_on_a_failed_node_can_be_corrected() -> None:
    world = settled()
    kept, *others = world.cluster.members
    for name in others:
        world.fail_node(name, inf)
    assert not actions(world)
    world.request_recovery(others[0])
    actions(world)
    world.request_recovery(kept)
    settle(world)


def test_recovery_from_a_member_that_cannot_start_can_be_given_up() -> None:
    world = settled(5)
    kept, late, *emptied = world.pods
    for name in emptied:
        world.empty_volume(name)
    actions(world)
    world.request_recovery(late)
    world.volumes[late].settings = world.settings = BAD_SETTINGS
    actions(world)
    assert "retired=true" in str(world.tick())
    world.volumes[late].is_retired, world.settings = True, "s1"
    world.request_recovery(kept)
    settle(world)


def test_recovery_is_refused_while_the_operator_cannot_reach_ready_pods() -> None:
    world = settled()
    world.unreachable_until = inf
    actions(world)
    world.request_recovery(next(iter(world.pods)))
    assert not actions(world)
    assert "not known to have lost its quorum" in recovery_refusal(world.observe())


def test_recovery_from_an_unknown_member_or_a_learner_is_refused() -> None:
    world, kept = without_quorum()
    world.request_recovery("unknown")
    assert not actions(world)
    assert recovery_refusal(world.observe()).endswith(kept)
    state = replace(world.observe(), recovery=Recovery(kept, world.status.outage))
    assert not recovery_refusal(state)
    assert recovery_refusal(replace(state, known_voters=frozenset()))


@pytest.mark.parametrize("condition", [{"is_healthy": False}, {"has_caught_up": False}])
def test_no_other_member_is_taken_down_while_one_repairs_itself_or_is_behind(
    condition: dict[str, bool],
) -> None:
    state = settled().observe()
    first, second, third = state.voters
    behind = replace(second, **condition)
    state = replace(state, members=(first, behind, third), leader=first.id)
    assert isinstance(plan(replace(state, revision="another")), Wait)
    step = plan(replace(state, replicas=2))
    assert isinstance(step, Wait) or step.name == behind.name


def test_lost_member_is_replaced_although_the_password_for_new_authentication_is_missing() -> None:
    world = settled()
    world.lose_volume(next(iter(world.pods)))
    actions(world, 5)
    world.now += REPLACE_AFTER_SECONDS
    state = replace(world.observe(), wants_auth=True, missing_secret="no Secret")
    assert isinstance(plan(state), steps.RemoveMember)
    assert plan(replace(settled().observe(), wants_auth=True, missing_secret="no")) == Wait(
        "no", True
    )


def test_restarted_cluster_serves_although_the_password_for_new_authentication_is_missing() -> None:
    state = settled().observe()
    restarted = tuple(replace(i, pod=replace(i.pod, has_clients=False)) for i in state.instances)
    state = replace(state, instances=restarted, wants_auth=True)
    assert (len(serving(state)), len(serving(replace(state, missing_secret="no Secret")))) == (0, 3)


def test_restarted_pod_gets_no_clients_before_it_was_asked_whether_it_leads() -> None:
    """Only ready pods are asked. This one may be about to start with the cluster's past."""
    world = settled()
    first, *others = world.pods
    world.kill_container(first, inf)
    actions(world, 2)
    assert serving(replace(world.observe(), members=None)) == set(others)


def test_settings_that_pass_only_the_probe_neither_spread_nor_cost_the_quorum() -> None:
    world = settled()
    world.settings = REFUSING_SETTINGS
    actions(world)
    name = min(serving(world.observe()))
    world.kill_container(name, inf)
    world.pods[name].is_crashing = True
    for world.settings in (REFUSING_SETTINGS, "s1"):
        assert not actions(world) and world.has_quorum()
    world.kill_container(name, 0)
    settle(world)


def test_first_member_that_refuses_the_operator_gets_corrected_settings() -> None:
    world = World(3)
    world.settings = REFUSING_SETTINGS
    actions(world)
    world.settings = "s1"
    settle(world)


def test_operator_that_reaches_no_member_updates_none_and_keeps_their_clients() -> None:
    world = settled()
    world.unreachable_until, world.settings = inf, "s2"
    assert not actions(world) and len(serving(world.observe())) == 3


def test_recovery_that_cannot_read_the_started_member_gives_the_cause() -> None:
    world, kept = without_quorum()
    world.request_recovery(kept)
    world.unreachable_until = inf
    world.status.disagreement = "The members report different leaders"
    actions(world)
    state = world.observe()
    assert state.problem in str(plan(state)) and "retired" not in str(plan(state))
    assert not disagreement(state) and serving(state) == {kept}


@pytest.mark.parametrize("replicas", [1, 3])
def test_ready_pod_whose_settings_lock_the_operator_out_gets_corrected_ones(replicas: int) -> None:
    state = settled(replicas).observe()
    first, *others = state.instances
    members = tuple(replace(m, is_healthy=m.name != first.name) for m in state.voters)
    state = replace(state, members=members if others else None)
    assert not plan(replace(state, revision="new")).is_action
    state = replace(state, instances=(replace(first, pod=Pod("bad", ready_seconds=60)), *others))
    assert plan(state) == steps.UpdatePod(first.name)


def test_recovery_names_the_error_of_a_ready_member_and_does_not_advise_retiring_it() -> None:
    state = settled(1).observe()
    pod = Pod(state.revision, forces_new_cluster=True)
    chosen = replace(state.instances[0], is_recovering=True, pod=pod)
    text = str(plan(replace(state, instances=(chosen,), members=None, problem="wrong password")))
    assert "wrong password" in text and "retired" not in text


@pytest.mark.parametrize("change", [{"is_retired": True}, {"has_data": False}])
def test_abandoned_recovery_is_cancelled_before_any_other_step(change: dict[str, bool]) -> None:
    state = settled().observe()
    first, *others = state.instances
    abandoned = replace(first, is_recovering=True, **change)
    step = plan(replace(state, instances=(abandoned, *others), members=None))
    assert isinstance(step, steps.CancelRecovery) and step.name == first.name


@pytest.mark.parametrize("steps_taken", [1, 2, 3])
def test_interrupted_recovery_is_not_continued_in_a_later_outage(steps_taken: int) -> None:
    world = settled()
    for name in world.pods:
        world.kill_container(name, inf)
    actions(world, 20)
    world.request_recovery(min(world.pods))
    while steps_taken:
        steps_taken -= len(actions(world, 1))
    world.restart_operator()
    assert not any(getattr(step, "forces_new_cluster", False) for step in actions(world))


def test_old_recovery_label_does_not_stop_a_cluster_that_has_a_quorum() -> None:
    state = settled().observe()
    old = replace(state.instances[0], name="old", is_recovering=True, pod=None)
    step = plan(replace(state, instances=(old, *state.instances)))
    assert isinstance(step, steps.CancelRecovery) and step.name == "old"


def test_member_whose_update_is_rejected_is_not_removed_by_scaling_down() -> None:
    state = settled().observe()
    first, *others = state.instances
    state = replace(
        state,
        replicas=1,
        revision="new",
        instances=(replace(first, pod=None, settings=""), *others),
        members=tuple(replace(m, is_healthy=m.name != first.name) for m in state.members),
        rejected_pods=frozenset({first.name}),
    )
    assert not plan(state).is_action


def test_member_that_is_gone_is_removed_before_a_lost_one_that_still_votes() -> None:
    state = settled().observe()
    leader, voting, gone = state.instances
    state = replace(
        state,
        instances=(leader, replace(voting, has_data=False, has_volume=False)),
        members=tuple(
            replace(m, is_healthy=m.name == leader.name, leader=0) for m in state.members
        ),
        leader=next(m.id for m in state.members if m.name == leader.name),
        lost_since={voting.name: -inf, gone.name: -inf},
    )
    step = plan(state)
    assert isinstance(step, steps.RemoveMember) and step.name == gone.name


def test_retired_volume_of_a_member_that_the_user_has_removed_stays_retired_for_good() -> None:
    world = settled()
    name = next(iter(world.cluster.members))
    del world.cluster.members[name]
    world.volumes[name].is_retired = True
    assert actions(world).count(steps.RetireVolume(name)) == 1


@pytest.mark.parametrize("error", [DIVERGED, "8e9e found data inconsistency with peers"])
def test_member_that_stops_for_different_data_is_a_split(error: str) -> None:
    state = settled().observe()
    first, *others = state.instances
    first = replace(first, pod=Pod(state.revision, is_ready=False, problem=error))
    state = replace(state, replicas=1, instances=(first, *others))
    assert first.name in disagreement(state) and not plan(state).is_action

    starting = replace(first, pod=Pod(state.revision, is_ready=False))
    state = replace(state, instances=(starting, *others), last_disagreement=disagreement(state))
    assert first.name in disagreement(state)
    assert not disagreement(replace(state, instances=(replace(first, is_retired=True), *others)))


def test_only_voter_gets_corrected_settings_although_its_learner_counts_as_a_voter() -> None:
    state = settled(2).observe()
    voter, learner = state.instances
    voter = replace(voter, pod=Pod(REFUSING_SETTINGS, ready_seconds=inf))
    learner = replace(learner, pod=Pod(state.revision, is_ready=False, problem="crash"))
    state = replace(state, instances=(voter, learner), members=None)
    assert plan(state) == steps.UpdatePod(voter.name)
