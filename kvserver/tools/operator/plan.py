"""Decides the operator's next action for a cluster, based only on the cluster's observed state
(spec/operator.md R2).

The functions in `RULES` are tried in order, and the first step that one returns is taken. So only
one change is in progress at a time, and each function can rely on those before it."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.client.diagnosis import quorum
from kvserver.tools.operator.state import ClusterState, Instance, Member
from kvserver.tools.operator.steps import (
    AddLearner,
    AnnounceDowngrade,
    CreateVolume,
    DeleteVolume,
    EnableAuth,
    FreeSpace,
    MoveLeader,
    NoteFormed,
    NoteJoined,
    NoteRecovered,
    Promote,
    RemoveMember,
    StartPod,
    Step,
    StopPod,
    Wait,
)

START_SECONDS_MAX = 600.0
"""How long a new member may take to respond; it may have to wait for its image or volume."""


def plan(state: ClusterState) -> Step:
    """Return the operator's next action for the cluster. A plain `Step` means no action."""
    if state.is_paused:
        return Wait("Paused: the operator changes nothing until spec.paused is false")
    if state.replicas == 0:
        return _stop(state)
    if not state.is_formed:
        return _form(state)
    for rule in RULES:
        step = rule(state)
        if step is not None:
            return step
    return Step()


def _form(state: ClusterState) -> Step:
    """Return the next step in bootstrapping a cluster's first member (spec/operator.md R3)."""
    candidates = [instance for instance in state.instances if instance.has_data]
    if not candidates:
        return CreateVolume(state.new_name)
    first = min(candidates, key=lambda instance: (instance.created, instance.name))
    if first.pod is None:
        return StartPod(first.name, founds_cluster=True)
    if any(member.name == first.name and member.is_healthy for member in state.members or ()):
        return NoteFormed(first.name)
    if _is_stuck(state, first):
        return StopPod(first.name, "its settings have changed")
    return Wait(f"Waiting for {first.name}, the first member")


def _stop(state: ClusterState) -> Step:
    """Return the next step in scaling a cluster to zero: pods are deleted, volumes are kept."""
    running = [instance for instance in state.instances if instance.pod and not instance.is_retired]
    if running and not state.is_durable:
        return Wait("Not stopped: the members keep their data in memory and would lose it", True)
    for instance in running:
        if instance.pod and not instance.pod.is_terminating:
            return StopPod(instance.name, "spec.replicas is 0")
    return Wait("Waiting for the pods to end") if running else Step()


def _recover(state: ClusterState) -> Step | None:
    """Return the operator's next step in recovering from a lost quorum. The cluster is rebuilt from
    the data of one member, which the user has chosen (spec/operator.md R7)."""
    name = state.recover_from
    if not name or name == state.recovered_from:
        return None
    chosen = state.instance(name)
    has_begun = chosen is not None and chosen.pod is not None and chosen.pod.forces_new_cluster
    if not (state.is_quorum_lost or has_begun):
        return None
    if chosen is None or not chosen.has_data or chosen.is_retired:
        left = ", ".join(other.name for other in state.instances if other.has_data)
        text = (
            f"spec.recovery.fromMember: {name} has no volume. Members with data: {left or 'none'}"
        )
        return Wait(text, True)
    for instance in state.instances:
        if instance is not chosen and instance.pod is not None and not instance.is_retired:
            if instance.pod.is_terminating:
                return Wait(f"Waiting for the pod of {instance.name} to end")
            return StopPod(instance.name, f"the cluster continues with the data of {name}")
    if chosen.pod is None:
        return StartPod(name, forces_new_cluster=True)
    if not chosen.pod.forces_new_cluster:
        if chosen.pod.is_terminating:
            return Wait(f"Waiting for the pod of {name} to end")
        return StopPod(name, "it starts again as the only member")
    if state.members is not None and [member.name for member in state.members] == [name]:
        return NoteRecovered(name)
    return Wait(f"Waiting for {name} to start as the only member")


def _start_pods(state: ClusterState) -> Step | None:
    """Return a step that restarts a member's missing pod on its volume (spec/operator.md R4)."""
    for instance in state.instances:
        pod = instance.pod
        if pod is not None and pod.forces_new_cluster:
            if pod.is_terminating:
                return Wait(f"Waiting for the pod of {instance.name} to end")
            return StopPod(instance.name, "it starts again without --force-new-cluster")
        if pod is not None or instance.is_retired or not instance.has_joined:
            continue
        if instance.has_data and _may_start(state, instance):
            return StartPod(instance.name)
    return None


def _need_quorum(state: ClusterState) -> Step | None:
    """Return the operator's next step if the cluster has no quorum, otherwise None. The step
    replaces a pod that is both unready and outdated; if there is no such pod, it waits
    (spec/operator.md R7)."""
    if state.members is not None:
        return None
    for instance in state.instances:
        if _is_stuck(state, instance) and state.is_durable:
            return StopPod(instance.name, "its settings have changed")
    return Wait(state.problem, True)


def _secure(state: ClusterState) -> Step | None:
    if state.missing:
        return Wait(state.missing, True)
    return EnableAuth() if state.wants_auth else None


def _clean_up(state: ClusterState) -> Step | None:
    """Return a step that deletes a removed member's pod, then its volume (spec/operator.md R5)."""
    members = {member.name for member in state.members or ()}
    for instance in state.instances:
        if instance.is_retired:
            continue
        if instance.name in members:
            if not instance.has_joined:
                return NoteJoined(instance.name)
        elif instance.has_joined or len(members) >= state.replicas:
            if instance.pod is not None:
                if not instance.pod.is_terminating:
                    return StopPod(instance.name, "it is no longer a member")
            elif instance.has_volume:
                return DeleteVolume(instance.name)
    return None


def _join(state: ClusterState) -> Step | None:
    """Return a step that adds or promotes one learner (spec/operator.md R3, R5)."""
    for learner in state.learners:
        instance = state.instance(learner.name)
        if instance is None or not instance.has_data:
            return RemoveMember(learner.name, learner.id, "its volume is gone")
        if len(state.members or ()) > state.replicas:
            return RemoveMember(learner.name, learner.id, "the cluster was made smaller")
        if learner.is_healthy and learner.has_caught_up:
            return Promote(learner.name, learner.id)
        if _is_stuck(state, instance):
            return StopPod(learner.name, "its settings have changed")
        if _unhealthy_seconds(state, learner) > max(state.replace_after_seconds, START_SECONDS_MAX):
            return RemoveMember(learner.name, learner.id, "it has never answered")
        return Wait(f"Waiting for {learner.name} to catch up")
    for instance in state.instances:
        if not instance.has_joined and instance.has_data:
            return AddLearner(instance.name)
    return None


def _replace_lost(state: ClusterState) -> Step | None:
    """Return a step that removes a member whose data is lost or corrupt, after a delay. `_scale`
    then adds a new member (spec/operator.md R6)."""
    for member in state.voters:
        instance = state.instance(member.name)
        is_lost = instance is None or not instance.has_data
        if not (member.is_corrupt or (is_lost and not member.is_healthy)):
            continue
        why = "its data is corrupt" if member.is_corrupt else "its volume is gone"
        left = state.replace_after_seconds - _unhealthy_seconds(state, member)
        if left > 0:
            return Wait(f"{member.name}: {why}. It will be replaced in {left:.0f} s", True)
        return _remove(state, member, why)
    return None


def _scale(state: ClusterState) -> Step | None:
    """Return a step that adds or removes a member to reach the requested size. Unhealthy members
    are removed first, then the youngest, and the leader last (spec/operator.md R5)."""
    count = len(state.members or ())
    if count < state.replicas:
        return CreateVolume(state.new_name)
    if count == state.replicas:
        return None

    def order(member: Member) -> tuple[bool, bool, float]:
        instance = state.instance(member.name)
        return member.is_healthy, member.id == state.leader, -(instance.created if instance else 0)

    return _remove(state, min(state.voters, key=order), "the cluster was made smaller")


def _remove(state: ClusterState, member: Member, reason: str) -> Step:
    """Return a step that removes `member`, unless the others would then lack a quorum."""
    others = [other for other in state.voters if other is not member and other.is_healthy]
    if len(others) < quorum(len(state.voters) - 1) or not others:
        text = f"{member.name} stays ({reason}): without it there would be no quorum"
        return Wait(text, True)
    if member.id == state.leader:
        return MoveLeader(others[0].id, others[0].name)
    return RemoveMember(member.name, member.id, reason)


def _replace_pods(state: ClusterState) -> Step | None:
    """Return a step that replaces one pod whose settings are outdated. The leader's pod is replaced
    last (spec/operator.md R8)."""
    voters = [(member, state.instance(member.name)) for member in state.voters]
    outdated = [
        (member, instance)
        for member, instance in voters
        if instance is not None and instance.pod and instance.pod.revision != state.revision
    ]
    if not outdated:
        return None
    if state.change_refused:
        return Wait(state.change_refused, True)
    if state.downgrade_to:
        return AnnounceDowngrade(state.downgrade_to)
    for member, instance in outdated:
        if not member.is_healthy and _is_stuck(state, instance) and state.is_durable:
            return StopPod(instance.name, "its settings have changed")
    for member, voter_instance in voters:
        if not (member.is_healthy and member.has_caught_up and _is_running(voter_instance)):
            is_late = _unhealthy_seconds(state, member) > state.replace_after_seconds
            return Wait(f"Waiting for {member.name} before the next pod is replaced", is_late)
    member, next_instance = min(
        outdated, key=lambda pair: (pair[0].id == state.leader, pair[0].name)
    )
    others = [other for other in state.voters if other is not member]
    if not state.is_durable:
        return _remove(state, member, "its data is in memory, so a new member replaces it")
    if member.id == state.leader and others:
        return MoveLeader(others[0].id, others[0].name)
    return StopPod(next_instance.name, "its settings have changed")


def _free_space(state: ClusterState) -> Step | None:
    return FreeSpace() if state.is_full and state.can_free_space else None


def _report_full(state: ClusterState) -> Step | None:
    if not state.is_full:
        return None
    text = (
        "The database is full of current keys. Delete some (`kvctl top` shows the largest prefixes)"
    )
    return Wait(f"{text} or raise the option quota-backend-bytes", True)


RULES: tuple[Callable[[ClusterState], Step | None], ...] = (
    _recover,
    _start_pods,
    _need_quorum,
    _secure,
    _clean_up,
    _join,
    _replace_lost,
    _free_space,
    _scale,
    _replace_pods,
    _report_full,
)


def _may_start(state: ClusterState, instance: Instance) -> bool:
    """Whether the operator may start a member's pod. The member must be in the cluster's member
    list. If that list is unavailable, the member must have run before."""
    if state.members is None:
        return instance.has_run
    return any(member.name == instance.name for member in state.members)


def _is_stuck(state: ClusterState, instance: Instance | None) -> bool:
    """Whether a member's pod is both unready and outdated, so that replacing it may fix it."""
    pod = instance.pod if instance else None
    return (
        pod is not None
        and not pod.is_ready
        and not pod.is_terminating
        and pod.revision != state.revision
    )


def _is_running(instance: Instance | None) -> bool:
    pod = instance.pod if instance else None
    return pod is not None and pod.is_ready and not pod.is_terminating


def _unhealthy_seconds(state: ClusterState, member: Member) -> float:
    return state.now - (state.now if member.unhealthy_since is None else member.unhealthy_since)
