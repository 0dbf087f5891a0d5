"""Decides the operator's next action for a cluster, based only on the cluster's observed state
(spec/operator.md R2).

The functions in `RULES` are tried in order, and the first step returned is taken. So only one
change is in progress at a time, and each rule can assume that the earlier rules had nothing to do.

Terms (the fields are in `state.py`):
- An "instance" is a member's volume and pod. A "retired" volume is kept, but no longer used.
- A member is "healthy" if it responds to the operator, knows the leader and has no CORRUPT alarm.
  It is "ready" if its pod passes the readiness probe.
- A member is "live" if it is healthy or ready. It "works" if it is both, and a majority is healthy.
- A voter is "lost" if it is unhealthy and must be replaced, for example because its volume is gone.
- A "revision" is the hash of a pod's image and settings. To "update" a pod is to replace it with a
  pod that has the spec's revision.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace

from kvserver.admin.health.model import quorum
from kvserver.operator.manifests import RETIRED
from kvserver.operator.state import SEVERAL_IMAGES, ClusterState, Instance, Member, Pod
from kvserver.operator.steps import (
    AddLearner,
    BeginRecovery,
    CancelRecovery,
    ChangePassword,
    CreateVolume,
    DeleteUnboundClaim,
    DisarmAlarm,
    EnableAuth,
    MoveLeader,
    NoteFormed,
    NoteJoined,
    NoteRecovered,
    Promote,
    RemoveMember,
    RequireData,
    RetireVolume,
    StartPod,
    Step,
    StopPod,
    UpdatePod,
    Wait,
)
from kvserver.raft.errors import DIVERGED

START_SECONDS_MAX = 600.0
"""How long a new member may take to respond before that counts as a problem."""
RESTART_SECONDS_MAX = 30.0
"""How long a member may be unhealthy for no known reason before that counts as a problem."""
VOLUME_GONE = "its volume is gone"
DATA_DIFFERS = "These members have stopped, because their data differs from that of another: "
INCONSISTENT = "found data inconsistency with peers"
"""The error of Keydeck and etcd if the feature InitialCorruptCheck stops a member."""
UNKNOWN_LEADER_ID = -1
"""Stands for the unknown leader of members that aren't in the member list."""


def plan(state: ClusterState) -> Step:
    """Return the operator's next action for the cluster. A plain `Step` means no action."""
    if state.is_paused:
        is_down = not all(
            state.is_ready(instance.name) and instance.name in serving(state)
            for instance in _expected_members(state)
        )
        return Wait(
            "Paused: the operator changes nothing until spec.paused is false", is_problem=is_down
        )
    if state.replicas == 0:
        return _scale_to_zero(state)
    # Run no member on a copied volume, because that member would take part in the original cluster.
    if state.foreign_url:
        text = (
            f"a volume belongs to the member {state.foreign_url}. To change the namespace or"
            " tls.mode, restore a backup"
        )
        return _stop_all_pods(state, text) or Wait(
            f"No member is started, because {text}", is_problem=True
        )
    if not state.is_formed:
        return _bootstrap(state)
    for rule in RULES:
        step = rule(state)
        if step is not None:
            return step
    return Step()


def _scale_to_zero(state: ClusterState) -> Step:
    """Return the next step in stopping all pods, unless stopping them would delete data."""
    endangered = []
    for instance in state.instances:
        is_running = instance.pod and not instance.pod.is_terminating
        if is_running and not instance.has_volume and not instance.is_retired:
            endangered.append(instance.name)
    if endangered:
        text = f"The deleted volumes of {', '.join(endangered)} exist only while their pods run"
        return Wait(
            f"{text}. Raise spec.replicas until these members are replaced", is_problem=True
        )
    return _stop_all_pods(state, "spec.replicas is 0") or Step()


def disagreement(state: ClusterState) -> str:
    """Return a message if the members may have split into several clusters, otherwise "".

    The signs are several leaders, different data, or a member list that contradicts the operator's
    own changes (spec/operator.md R17)."""
    if len(state.leaders) > 1:
        return f"Several members claim to be the leader ({', '.join(state.leaders)})"
    if state.members is None:
        pod = state.recovering.pod if state.recovering else None
        if pod is not None and pod.forces_new_cluster:  # the recovery ends the disagreement
            return ""
        return _different_data_message(state) or state.last_disagreement
    if state.recovering:
        return ""
    listed = {member.name for member in state.members}
    absent = [instance.name for instance in _expected_members(state) if instance.name not in listed]
    removed = [
        instance.name
        for instance in state.instances
        if instance.is_removed and instance.name in listed
    ]
    if absent or removed:
        facts = [f"lacks {name}, which the operator didn't remove" for name in absent]
        facts += [f"has {name}, which the operator removed" for name in removed]
        return f"The member list ({', '.join(sorted(listed))}) {', and '.join(facts)}"
    with_leader = [member for member in state.members if member.leader]
    if len({member.leader for member in with_leader}) > 1:
        names = {member.id: member.name for member in state.members}
        pairs = (f"{member.name}: {names.get(member.leader, 'unknown')}" for member in with_leader)
        return f"The members report different leaders ({', '.join(pairs)})"
    return _different_data_message(state)


def _different_data_message(state: ClusterState) -> str:
    """Return a message that names the members that stopped because their data differs, or ""."""
    # A restarted pod shows no error until it exits again. So a member that the previous message
    # named stays in the message until that member is ready or retired.
    _, _, last_names = state.last_disagreement.partition(DATA_DIFFERS)
    named = last_names.split(", ")
    unready = (
        instance for instance in _expected_members(state) if not state.is_ready(instance.name)
    )
    stopped = []
    for instance in unready:
        problem = instance.pod.problem if instance.pod else ""
        if instance.name in named or DIVERGED in problem or INCONSISTENT in problem:
            stopped.append(instance.name)
    return DATA_DIFFERS + ", ".join(stopped) if stopped else ""


def is_failing(state: ClusterState, instance: Instance) -> bool:
    """Whether a member doesn't work, although its pod has had the time to start."""
    pod = instance.pod
    is_late = pod is not None and (pod.is_stuck or pod.ready_seconds > RESTART_SECONDS_MAX)
    return is_late and not state.works(instance.name)


def serving(state: ClusterState) -> set[str]:
    """Return the members whose pods the client Service should select."""
    pods = {
        instance.name: instance.pod
        for instance in state.instances
        if instance.pod and instance.has_joined and not instance.is_retired
    }
    if state.is_paused:
        names = {name for name, pod in pods.items() if pod.has_clients}
    elif state.members is None:
        # The operator can't read the member list, but clients may still reach the cluster. So keep
        # the selected pods, and add voters that have become ready, for example after a restart.
        names = {name for name, pod in pods.items() if pod.has_clients}
        ready = {name for name, pod in pods.items() if pod.is_ready}
        if not state.last_disagreement:
            names |= state.known_voters & ready
        if len(state.leaders) > 1:
            names -= set(state.leaders)
    elif disagreement(state):
        names = _majority_group(state)
    elif _update_auth(state) == EnableAuth() and not any(pod.has_clients for pod in pods.values()):
        # Keep clients away until authentication is enabled. Restored data may have it disabled.
        names = set()
    else:
        names = {member.name for member in state.voters if member.is_healthy}
    return {name for name in names if name in pods and not pods[name].may_start_empty}


def _majority_group(state: ClusterState) -> set[str]:
    """Group the voters by their leader, and return the group that has a majority, if any. Ready
    members that are missing from the member list count as one group."""
    expected = {instance.name for instance in _expected_members(state)}
    leader_of = {name: UNKNOWN_LEADER_ID for name in expected if state.is_ready(name)}
    for member in state.members or ():
        leader_of[member.name] = 0 if member.is_learner else member.leader
    learners = {learner.name for learner in state.learners}
    voters = {*expected, *leader_of} - learners
    majority = quorum(len(voters))
    sizes = Counter(leader_of.values())
    return {name for name, leader in leader_of.items() if leader and sizes[leader] >= majority}


def _expected_members(state: ClusterState) -> list[Instance]:
    """Return the members that must be in the member list, according to their volumes."""
    joined = (instance for instance in state.instances if instance.has_joined and instance.has_data)
    return [instance for instance in joined if not (instance.is_leaving or instance.is_retired)]


def _bootstrap(state: ClusterState) -> Step:
    """Return the next step in starting a new cluster's first member (spec/operator.md R3).

    The cluster has no clients yet, so a change of the spec is applied at once, with a new volume if
    necessary."""
    for instance in state.instances:
        if instance.pod and not instance.pod.is_terminating and not _is_unused(instance):
            return StopPod(instance.name, "the cluster starts on another volume")
    candidates = [instance for instance in state.instances if _is_unused(instance)]
    if not candidates:
        return CreateVolume(state.new_name)
    first = min(candidates, key=lambda instance: (instance.created, instance.name))
    if first.claim.is_outdated:
        return RetireVolume(first.name) if first.claim.is_bound else DeleteUnboundClaim(first.name)
    if first.pod is None:
        return _start(state, first, founds_cluster=True) or _wait_for_image(state)
    if state.is_healthy(first.name):
        if state.wants_auth and state.missing_secret:
            return Wait(state.missing_secret, is_problem=True)
        return _update_auth(state) or NoteFormed(first.name)
    is_outdated = first.pod.revision != state.revision and not first.pod.is_terminating
    if is_outdated and state.image.is_usable:
        return UpdatePod(first.name)
    text = f"Waiting for {first.name}, the first member{_missing_volume_note(first)}"
    if step := _restart(state, first):
        return step
    return Wait(text, is_problem=is_failing(state, first) or bool(first.pod.problem))


def _missing_volume_note(instance: Instance | None) -> str:
    """Return a sentence to append to a message if a member's claim is unbound, otherwise ""."""
    if instance is None or instance.claim.is_bound:
        return ""
    return f". It has no volume yet, and asks for {instance.claim.request}"


def _stop_all_pods(state: ClusterState, reason: str) -> Step | None:
    """Return the next step in stopping a cluster: pods are deleted, volumes are kept."""
    for instance in state.instances:
        if instance.pod and not instance.pod.is_terminating:
            return StopPod(instance.name, reason)
    is_running = any(instance.pod and not instance.is_retired for instance in state.instances)
    return Wait("Waiting for the pods to end") if is_running else None


def recovery_refusal(state: ClusterState) -> str:
    """Return why the user's recovery request isn't carried out, or "" (spec/operator.md R7)."""
    if state.recovery is None:
        return ""
    if not state.outage:
        return "the cluster is not known to have lost its quorum. Remove the field"
    if state.recovery.outage != state.outage:
        return f"it names another outage; the current outage is {state.outage}"
    usable = [
        instance.name
        for instance in state.instances
        if instance.name in state.known_voters
        and _has_member_data(instance)
        and not _is_overdue(instance)
    ]
    if state.recovery.member not in usable:
        names = ", ".join(usable) or "there is none"
        return f"fromMember must be a voter that has data and a working node: {names}"
    return ""


def _has_member_data(instance: Instance) -> bool:
    has_run = instance.has_joined and bool(instance.image)
    return instance.has_data and has_run and not instance.is_retired


def _is_overdue(instance: Instance) -> bool:
    return instance.pod is not None and instance.pod.is_overdue


def _awaits_updated_pod(instance: Instance) -> bool:
    """Whether a member has no pod, and its next pod will get the spec's settings."""
    return instance.pod is None and not instance.settings


def _is_unused(instance: Instance) -> bool:
    return instance.has_data and not (instance.has_joined or instance.is_retired)


def _recover(state: ClusterState) -> Step | None:
    """Return the operator's next step in recovering from a lost quorum. The cluster is rebuilt from
    the data of one member, which the user has chosen (spec/operator.md R7)."""
    chosen = state.recovering
    for instance in state.instances:
        if instance.is_recovering and instance is not chosen:
            # Cancel the recovery, so that it doesn't resume if the volume returns.
            return CancelRecovery(instance.name, "its volume is retired or gone")
    if chosen is None:
        if state.recovery is None or recovery_refusal(state):
            return None
        # Until all pods have ended, the quorum can return, so each step needs a valid request.
        name = state.recovery.member
        return _stop_for_recovery(state, name) or BeginRecovery(name)
    name = chosen.name
    pod = chosen.pod
    if state.members is not None and not (pod and pod.forces_new_cluster):
        return CancelRecovery(name, "the cluster has a quorum again")
    if pod is None:
        return _start(state, chosen, forces_new_cluster=True) or _wait_for_image(state)
    if pod.forces_new_cluster and [member.name for member in state.members or ()] == [name]:
        return NoteRecovered(name)
    # Keep waiting for the chosen member. It can't rejoin the other members, because its data may
    # already describe a separate cluster.
    text = (
        f"Waiting for {name} to start as the only member. To continue without it, give its"
        f" PersistentVolumeClaim the label {RETIRED}=true"
    )
    if pod.is_ready:
        text = f"{name} has started as the only member. {state.problem}"
    return _restart(state, chosen) or Wait(text, is_problem=pod.is_stuck or bool(pod.problem))


def _stop_for_recovery(state: ClusterState, name: str) -> Step | None:
    """Return the next step in stopping all pods. The pod of the chosen member `name` stops last."""
    pods = {instance.name: instance.pod for instance in state.instances if instance.pod}
    for other in sorted(pods, key=lambda other: other == name):
        if not pods[other].is_terminating:
            return StopPod(other, f"the cluster continues with the data of {name}")
    is_ending = not all(pod.is_overdue for pod in pods.values())
    return Wait("Waiting for the pods to end") if is_ending else None


def _hold_during_disagreement(state: ClusterState) -> Step | None:
    """If the members disagree, return a step that restarts a pod, or else a `Wait`. This keeps the
    later rules from changing the cluster (spec/operator.md R17)."""
    if state.members is None and len(state.leaders) < 2:
        return None
    why = disagreement(state)
    if not why:
        return None
    # Treat `spec.image` as unchecked, so that no pod is updated during the disagreement.
    unusable_image = replace(state.image, is_new=True, program="")
    return _start_pods(replace(state, members=None, image=unusable_image)) or Wait(
        why, is_problem=True
    )


def _start_pods(state: ClusterState) -> Step | None:
    """Return a step that starts a member's missing pod on its volume, or deletes a pod that has
    ended or must not run (spec/operator.md R4)."""
    for instance in state.instances:
        pod = instance.pod
        if instance.name in state.rejected_pods:
            continue
        if pod is None:
            step = _start(state, instance) if _may_start(state, instance) else None
            if step:
                joins = any(learner.name == instance.name for learner in state.learners)
                return replace(step, joins_cluster=joins)
        elif instance.is_retired:
            if not pod.is_terminating:
                return StopPod(instance.name, "it is no longer a member")
        elif pod.forces_new_cluster:
            if pod.is_terminating:
                return Wait(f"Waiting for the pod of {instance.name} to end")
            return StopPod(instance.name, "it starts again without --force-new-cluster")
        # Keep an ended pod if its volume is being deleted and there is no quorum. Only the pod
        # delays that deletion, and the volume may have the last copy of the data.
        elif pod.has_ended and not pod.is_terminating and (instance.has_volume or state.members):
            return _restart(state, instance)
    return None


def _start(
    state: ClusterState,
    instance: Instance,
    *,
    founds_cluster: bool = False,
    forces_new_cluster: bool = False,
) -> StartPod | None:
    """Return the step that starts a member's pod, or None if no image can be chosen yet.

    The pod gets `spec.image` if that image is usable and the member is new or being updated.
    During an unfinished image change (`SEVERAL_IMAGES`), the pod gets `spec.image` as soon as the
    operator knows which server that image has. Otherwise, a member keeps its last image, and a new
    member gets the image of another member (spec/operator.md R8)."""
    new = state.image
    wants_spec_image = not instance.settings or instance.image in ("", SEVERAL_IMAGES)
    if (wants_spec_image and new.is_usable) or (instance.image == SEVERAL_IMAGES and new.program):
        converts = new.program == "etcd" and instance.had_other_image(new.name)
        return StartPod(instance.name, new.name, converts, founds_cluster, forces_new_cluster)
    previous = {other.image for other in state.instances if not other.is_retired}
    image = instance.image or min(previous - {"", SEVERAL_IMAGES}, default=SEVERAL_IMAGES)
    if image == SEVERAL_IMAGES:
        return None
    return StartPod(instance.name, image, False, founds_cluster, forces_new_cluster)


def _restart(state: ClusterState, instance: Instance | None) -> Step | None:
    """Return a step that deletes a pod that has ended, or that fails and has outdated settings."""
    if instance is None or instance.pod is None or instance.pod.is_terminating:
        return None
    pod = instance.pod
    if pod.revision != state.revision and state.image.is_usable:
        if _is_live(state, instance.name):
            may_update = _may_update_live(state, instance, pod)
        else:
            may_update = _may_update_unready(state, pod)
        if may_update:
            return UpdatePod(instance.name)
    return StopPod(instance.name, f"it has ended ({pod.problem})") if pod.has_ended else None


def _is_live(state: ClusterState, name: str) -> bool:
    """Whether a member's pod is ready or the member is healthy. In either case, the quorum may
    depend on the member."""
    return state.is_ready(name) or state.is_healthy(name)


def _may_update_live(state: ClusterState, instance: Instance, pod: Pod) -> bool:
    """Whether to update the pod of a member that is ready or healthy, but doesn't work.

    The quorum may depend on such a member. If its current settings have worked before, the fault
    may be on the operator's side, so the pod is updated only while all other voters work."""
    if not is_failing(state, instance):
        return False
    if instance.ready_revision == pod.revision:
        return _is_only_failing_voter(state, instance.name, pod)
    # Update at once if there is no quorum to protect. This can also happen after the EtcdCluster's
    # status was lost: a learner that can't start is then mistaken for a voter that is down.
    majority = quorum(len(state.known_voters))
    live = {name for name in state.known_voters if _is_live(state, name)}
    if len(live) < majority:
        return True
    # Don't wait for lost members, because they can't be replaced until this member works.
    staying = {
        other.name for other in _expected_members(state) if other.image and not _is_overdue(other)
    }
    others = staying & (state.known_voters - {instance.name})
    needed = 0 if state.recovering else min(len(others), majority)
    return len(others & live) >= needed


def _is_only_failing_voter(state: ClusterState, name: str, pod: Pod) -> bool:
    """Whether the member `name` has failed for longer than a restart takes, while all other voters
    work and have caught up."""
    if state.members is None:
        return False
    for member in state.voters:
        if member.name == name:
            if not pod.is_stuck and _unhealthy_seconds(state, member) <= RESTART_SECONDS_MAX:
                return False
        elif not (state.works(member.name) and member.has_caught_up):
            return False
    return True


def _may_update_unready(state: ClusterState, pod: Pod) -> bool:
    """Whether to update the pod of a member that is neither ready nor healthy (spec/operator.md
    R8).

    An update is risky if the pod's settings have worked before and the spec's settings haven't. In
    that case, a pod is updated only if it reports a problem, and only until enough pods have the
    new settings to test them."""
    # Only voters can test the settings, because a learner can't start without a quorum.
    names = {state.recovering.name} if state.recovering else state.known_voters
    voters = [
        instance
        for instance in _expected_members(state)
        if instance.name in names and instance.image
    ]
    if any(_awaits_updated_pod(voter) for voter in voters):
        return False  # the API server may be rejecting the pod of the last update
    if not state.has_worked(pod.revision) or state.has_worked(state.revision):
        return pod.is_stuck or bool(pod.problem)
    # Don't wait for a test of the settings during a CORRUPT alarm, because no pod becomes ready.
    if any(member.is_corrupt for member in state.voters):
        return bool(pod.problem)
    if not pod.problem:
        return False
    updated = [voter.pod for voter in voters if voter.pod and _tries_new_settings(state, voter)]
    if not updated:
        return True
    # One more pod is updated only if the updated pods run, but are too few for a quorum.
    pods = [voter.pod for voter in voters if voter.pod]
    running = [other for other in pods if not (other.problem or other.is_terminating)]
    lacks_peers = len(running) < quorum(len(state.known_voters))
    are_waiting = all(other in running and other.is_stuck for other in updated)
    return pod.is_stuck and lacks_peers and are_waiting


def _tries_new_settings(state: ClusterState, voter: Instance) -> bool:
    """Whether a voter's pod has the spec's settings, or is being stopped to get them."""
    pod = voter.pod
    # Ignore a member that has never worked, because it may be a learner. Learners are mistaken for
    # voters if the EtcdCluster's status was lost.
    if pod is None or not voter.ready_revision:
        return False
    return pod.revision == state.revision or (pod.is_terminating and not voter.settings)


def _wait_for_image(state: ClusterState) -> Wait:
    image = state.image
    if image.problem:
        return Wait(f"Image {image.name} is not used: {image.problem}", is_problem=True)
    return Wait(f"Checking image {image.name}")


def _handle_missing_quorum(state: ClusterState) -> Step | None:
    """Return the operator's next step if it can't read the member list, otherwise None. The step
    replaces a pod that fails and is outdated; if there is no such pod, it waits
    (spec/operator.md R7)."""
    if state.members is not None:
        return None
    for instance in state.instances:
        if not instance.has_volume:
            continue
        if step := _restart(state, instance):
            return step
    return Wait(state.problem, is_problem=True)


def _update_auth(state: ClusterState) -> Step | None:
    if state.wants_auth and not state.missing_secret:
        return EnableAuth()
    return ChangePassword() if state.wants_new_password else None


def _require_data(state: ClusterState) -> Step | None:
    """Return a step that forbids a new member to start without data, once the member has caught up.
    This happens before the member votes or serves clients."""
    for member in state.members or ():
        instance = state.instance(member.name)
        may_start_empty = instance and instance.pod and instance.pod.may_start_empty
        if may_start_empty and member.is_healthy and member.has_caught_up:
            return RequireData(member.name)
    return None


def _clean_up(state: ClusterState) -> Step | None:
    """Return a step that updates alarms, volume labels or pods to match the member list
    (spec/operator.md R5)."""
    if state.stale_alarms:
        return DisarmAlarm(state.stale_alarms[0])
    members = {member.name for member in state.members or ()}
    for instance in state.instances:
        if instance.is_retired:
            has_left = instance.name not in members and not instance.is_removed
            if has_left and instance.has_volume and not instance.is_permanently_retired:
                return RetireVolume(instance.name)
        elif instance.name in members:
            if not instance.has_joined:
                return NoteJoined(instance.name)
        elif instance.has_joined and instance.has_volume:
            return RetireVolume(instance.name)
        elif instance.pod and not instance.pod.is_terminating:
            return StopPod(instance.name, "it is no longer a member")
    return None


def replacement_reason(state: ClusterState, member: Member) -> str:
    """Return why a member must be replaced if it stays as it is, or "" (spec/operator.md R6)."""
    instance = state.instance(member.name)
    if instance is None or not instance.has_data:
        return VOLUME_GONE
    if instance.is_retired:
        return "its volume is retired"
    return "its pod is stuck terminating" if _is_overdue(instance) else ""


def lost_since(state: ClusterState, before: Mapping[str, float]) -> Mapping[str, float]:
    """Return the Unix time at which each lost voter was first seen to be lost, by member name.
    `before` is the result for the previous observation. If the clock was set back since then, the
    delay counts from now."""
    if state.members is None:
        return before
    lost = (
        member.name
        for member in state.voters
        if not member.is_healthy and replacement_reason(state, member)
    )
    return {name: min(before.get(name, state.now), state.now) for name in lost}


def _replace_lost(state: ClusterState) -> Step | None:
    """Return a step that removes a lost member, after a delay. `_scale` then adds a new member
    (spec/operator.md R6)."""
    for member in sorted(state.voters, key=lambda member: _takes_part_in_quorum(state, member)):
        since = state.lost_since.get(member.name)
        if since is not None and state.now - since >= state.replace_after_seconds:
            for learner in state.learners:
                # Remove the learner first, because it can't join once the member list differs from
                # the list that it was started with.
                if not learner.is_healthy:
                    return RemoveMember(
                        learner.name, learner.id, "a lost voter must be removed first"
                    )
            return _remove(state, member, replacement_reason(state, member))
    return None


def _advance_learner(state: ClusterState) -> Step | None:
    """Return a step that promotes or removes a learner (spec/operator.md R3, R5)."""
    for learner in state.learners:
        if why := replacement_reason(state, learner):
            return RemoveMember(learner.name, learner.id, why)
        if len(state.members or ()) > _target_member_count(state):
            return RemoveMember(learner.name, learner.id, "the cluster was made smaller")
        if learner.is_healthy and learner.has_caught_up and not learner.promotion_obstacle:
            return Promote(learner.name, learner.id)
        instance = state.instance(learner.name)
        if instance and instance.claim.is_outdated and not instance.claim.is_bound:
            return DeleteUnboundClaim(learner.name)
        step = _restart(state, instance)
        if instance and step:
            if isinstance(step, UpdatePod) and instance.had_other_image(state.image.name):
                # Start over with a new member, because a failed join can leave files that the new
                # image's server can't use.
                return RemoveMember(learner.name, learner.id, "the image has changed")
            return step
        pod = instance.pod if instance else None
        if pod and pod.problem and not (pod.may_start_empty or pod.is_terminating):
            return StopPod(learner.name, "it must join the cluster again")
        if learner.promotion_obstacle:
            return Wait(learner.promotion_obstacle, is_problem=True)
        is_late = _unhealthy_seconds(state, learner) > START_SECONDS_MAX
        return Wait(
            f"Waiting for {learner.name} to catch up{_missing_volume_note(instance)}",
            is_problem=is_late,
        )
    return None


def _repair_pods(state: ClusterState) -> Step | None:
    """Return a step that replaces the outdated pod of a member that doesn't work."""
    for member in state.voters:
        if state.works(member.name) or member.is_corrupt or replacement_reason(state, member):
            continue
        if step := _restart(state, state.instance(member.name)):
            return step
    return None


def _target_member_count(state: ClusterState) -> int:
    """Return `spec.replicas`, plus 1 while a healthy member must be replaced.

    Such a member's successor is added first, because the member may have the only copy of the
    data."""
    is_leaving = any(
        member.is_healthy and replacement_reason(state, member) for member in state.voters
    )
    return state.replicas + 1 if is_leaving else state.replicas


def _scale(state: ClusterState) -> Step | None:
    """Return a step that adds or removes a member to reach the requested size.

    Members are removed in this order (spec/operator.md R5):
    1. unhealthy members, members that must be replaced, and other members that don't work;
    2. members with an outdated volume;
    3. followers, the youngest first;
    4. the leader."""
    count = len(state.voters)
    if count < _target_member_count(state):
        if not all(member.is_healthy for member in state.voters):
            return None  # the cluster would reject a new member
        spare = [instance for instance in state.instances if _is_unused(instance)]
        return AddLearner(spare[0].name) if spare else CreateVolume(state.new_name)
    if count == state.replicas:
        return None

    def removal_order(member: Member) -> tuple[float, ...]:
        instance = state.instance(member.name)
        created = instance.created if instance else 0
        has_outdated_volume = instance is not None and instance.claim.is_outdated
        return (
            member.is_healthy,
            not replacement_reason(state, member),
            state.works(member.name),
            not has_outdated_volume,
            member.id == state.leader,
            -created,
        )

    member = min(state.voters, key=removal_order)
    updated = set()
    for instance in state.instances:
        has_new_pod = instance.pod and instance.pod.revision == state.revision
        if has_new_pod or _awaits_updated_pod(instance):
            updated.add(instance.name)
    tests_new_settings = member.name in updated and not state.has_worked(state.revision)
    if tests_new_settings and not (state.works(member.name) or replacement_reason(state, member)):
        # Keep this member, because otherwise the failing settings would be tried on another member.
        return None
    return _remove(
        state, member, replacement_reason(state, member) or "the cluster was made smaller"
    )


def _takes_part_in_quorum(state: ClusterState, member: Member) -> bool:
    """Whether a voter takes part in the quorum, even if it is corrupt or refuses the operator."""
    return bool(member.leader) or _is_live(state, member.name)


def _remove(state: ClusterState, member: Member, reason: str) -> Step:
    """Return a step that removes `member`, unless the others would then lack a quorum."""
    # During a CORRUPT alarm, only the user may choose which member leaves, because a leader with
    # wrong data raises the alarm for an intact member.
    if any(voter.is_corrupt for voter in state.voters) and not replacement_reason(state, member):
        return Wait(
            f"{member.name} can't be removed while there is a CORRUPT alarm", is_problem=True
        )
    others = [
        voter
        for voter in state.voters
        if voter is not member and voter.is_healthy and voter.has_caught_up
    ]
    # Normally, only healthy voters that have caught up count for the remaining quorum. But removing
    # a lost member that no longer votes takes no vote away, so then every member that votes counts.
    is_gone = replacement_reason(state, member) and not _takes_part_in_quorum(state, member)
    staying = (
        [voter for voter in state.voters if _takes_part_in_quorum(state, voter)]
        if is_gone
        else others
    )
    if len(staying) < quorum(len(state.voters) - 1) or not others:
        text = f"{member.name} can't be removed yet ({reason}): without it there would be no quorum"
        return Wait(text, is_problem=True)
    if member.id == state.leader:
        return MoveLeader(others[0].id, others[0].name)
    return RemoveMember(member.name, member.id, reason)


def _replace_pods(state: ClusterState) -> Step | None:
    """Return a step that replaces one pod whose settings are outdated. The leader's pod is replaced
    last (spec/operator.md R8)."""
    outdated = []
    for member in state.voters:
        instance = state.instance(member.name)
        if instance and instance.pod and instance.pod.revision != state.revision:
            outdated.append(member)
    if not outdated:
        return None
    if not state.image.is_usable:
        return _wait_for_image(state)
    if wait := _wait_for_voter(state, " before the next pod is replaced"):
        return wait
    for member in state.voters:
        if not member.has_caught_up:
            return Wait(f"Waiting for {member.name} to catch up")
    member = min(outdated, key=lambda voter: (voter.id == state.leader, voter.name))
    others = [other for other in state.voters if other is not member]
    if member.id == state.leader and others:
        return MoveLeader(others[0].id, others[0].name)
    return UpdatePod(member.name)


def _wait_for_voter(state: ClusterState, purpose: str = "") -> Wait | None:
    """Return a `Wait` if a voter doesn't work. `purpose` is appended to the message."""
    for member in sorted(state.voters, key=lambda member: member.is_healthy):
        if not state.works(member.name):
            instance = state.instance(member.name)
            is_stuck = bool(instance and instance.pod and instance.pod.is_stuck)
            is_late = is_stuck or _unhealthy_seconds(state, member) > RESTART_SECONDS_MAX
            return Wait(f"Waiting for {member.name}{purpose}", is_problem=is_late)
    return None


def _report_unhealthy(state: ClusterState) -> Step | None:
    if wait := _wait_for_voter(state):
        return wait
    return Wait(state.missing_secret, is_problem=True) if state.missing_secret else None


def _cancel_removal(state: ClusterState) -> Step | None:
    """Return a step that clears the leaving label of a member that stays after a failed removal."""
    for instance in state.instances:
        if instance.is_leaving and instance.has_volume and not instance.is_retired:
            return NoteJoined(instance.name)
    return None


def _report_volumes(state: ClusterState) -> Step | None:
    """Return a `Wait` if a member's volume differs from `spec.storage`.

    The advice is to scale, because that deletes nothing: a member with an outdated volume is
    removed only after its successor has all the data, and its volume is kept."""
    advice = (
        "To replace such a member, scale the cluster up, wait until all members are ready, and"
        " scale it down again. Members with outdated volumes leave first"
    )
    for instance in _expected_members(state):
        name = instance.name
        claim = instance.claim
        if claim.is_outdated:
            return Wait(f"{name} has {claim.request}, which differs from spec.storage. {advice}")
        if claim.is_too_small:
            return Wait(f"Waiting for the volume of {name} to grow")
    return None


RULES: tuple[Callable[[ClusterState], Step | None], ...] = (
    _recover,
    _hold_during_disagreement,
    _start_pods,
    _handle_missing_quorum,
    _update_auth,
    _require_data,
    _clean_up,
    _repair_pods,
    _replace_lost,
    _advance_learner,
    _scale,
    _replace_pods,
    _report_unhealthy,
    _cancel_removal,
    _report_volumes,
)


def _may_start(state: ClusterState, instance: Instance) -> bool:
    """Whether the operator may start a member's pod. The member must be in the cluster's member
    list. If that list is unavailable, the member must have run before."""
    if state.members is None:
        return _has_member_data(instance)
    is_listed = any(member.name == instance.name for member in state.members)
    return is_listed and instance.has_joined and instance.has_data and not instance.is_retired


def _unhealthy_seconds(state: ClusterState, member: Member) -> float:
    if member.unhealthy_since is None:
        return 0.0
    return state.now - member.unhealthy_since
