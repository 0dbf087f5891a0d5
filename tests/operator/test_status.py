"""The status of an EtcdCluster, from pods as a real node reports them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from lightkube.resources.core_v1 import PersistentVolumeClaim, Pod

from kvserver.admin.health.facts import Cause, Observation
from kvserver.operator.images import evaluate_image
from kvserver.operator.manifests import INITIAL_CLUSTER, JOINED, LAST_IMAGE
from kvserver.operator.members import diagnose_pods
from kvserver.operator.outage import Outage, shows_no_quorum
from kvserver.operator.plan import plan
from kvserver.operator.pods import has_no_node_for_volume, instances, is_ready, pod_state
from kvserver.operator.state import ClusterState, Image, Member, Recovery
from kvserver.operator.status import (
    failure_status,
    new_status,
    problem_text,
    timestamp,
)
from kvserver.operator.steps import StopPod
from kvserver.rafthttp.joining import FETCH_FAILED
from tests.operator.samples import LEADING, LISTED, NAMES, SILENT, SPEC

READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
UNREADY = {"phase": "Running"}


def pod(status: dict[str, Any], **metadata: Any) -> Any:
    spec = {"containers": [], "nodeName": "n1"}
    return Pod.from_dict({"metadata": metadata, "spec": spec, "status": status})


def waiting(reason: str, message: str, /, **last: Any) -> Any:
    container = {
        "name": "etcd",
        "image": "i",
        "imageID": "",
        "ready": False,
        "restartCount": 1,
        "state": {"waiting": {"reason": reason, "message": message}},
        "lastState": {"terminated": last} if last else {},
    }
    return pod({**UNREADY, "containerStatuses": [container]})


def observed(pods: list[Pod], **fields: Any) -> ClusterState:
    metadata = {
        "creationTimestamp": timestamp(0),
        "labels": {JOINED: "true"},
        "annotations": {LAST_IMAGE: SPEC.image},
    }
    spec = {"resources": {"requests": {"storage": SPEC.storage_size}}, "volumeName": "disk"}
    claim = PersistentVolumeClaim.from_dict({"metadata": metadata, "spec": spec})
    volumes = dict.fromkeys(NAMES, claim)
    found = instances(SPEC, dict(zip(NAMES, pods, strict=True)), volumes, (), 1000)
    image = Image(SPEC.image, is_new=False)
    return ClusterState(1000, 3, "", image, "c-d", is_formed=True, instances=found, **fields)


def status_of(observation: Observation, pods: list[Pod], **fields: Any) -> dict[str, Any]:
    """Return the status, with each condition under its type."""
    ready = [name for name, found in zip(NAMES, pods, strict=True) if is_ready(found)]
    health = diagnose_pods(SPEC, observation, ready)
    problem = "" if fields.get("members") else problem_text(health)
    state = observed(pods, problem=problem, known_voters=frozenset(NAMES), **fields)
    status = new_status(SPEC, 1, LISTED, state, health, None, {}, plan(state), None)
    return status | {condition["type"]: condition for condition in status["conditions"]}


def status_with_third_pod(third: Pod, **fields: Any) -> dict[str, Any]:
    """Return the status of a cluster whose first two members are healthy."""
    running = [True, True, is_ready(third)]
    both = list(zip(SILENT.members, running, strict=True))
    seen = tuple(replace(member, status=LEADING if runs else None) for member, runs in both)
    members = tuple(Member(member.id, member.name, is_healthy=runs) for member, runs in both)
    pods = [pod(READY), pod(READY), third]
    return status_of(Observation(seen, has_quorum=True), pods, members=members, **fields)


UNSCHEDULABLE = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
FATAL = '{"level":"info"}\n{"ts":"1","msg":"failed to start","error":"invalid database"}\n'
LATE = '{"level":"fatal","msg":"disk failed"}\n{"level":"info","msg":"closed etcd server"}\n'
POD_PROBLEMS = {
    "Evicted: low on memory": pod(
        {"phase": "Failed", "reason": "Evicted", "message": "low on memory. "}
    ),
    "Succeeded": pod({**READY, "phase": "Succeeded"}),
    "OOMKilled": waiting("CrashLoopBackOff", "back-off 10s", exitCode=137, reason="OOMKilled"),
    "ErrImagePull: not found": waiting("ErrImagePull", "not found"),
    "etcd exited with code 1: failed to start: invalid database": waiting(
        "CrashLoopBackOff", "back-off 10s", exitCode=1, message=FATAL
    ),
    "etcd exited with code 1: disk failed": waiting(
        "CrashLoopBackOff", "", exitCode=1, message=LATE
    ),
    "Its volume has no data": waiting("CrashLoopBackOff", "", exitCode=1, message=FETCH_FAILED),
    "etcd exited with code 2: see its log": waiting(
        "CrashLoopBackOff", "back-off 10s", exitCode=2, message="  --name\n    The name.\n"
    ),
    "etcd was killed (exit code 137)": waiting(
        "CrashLoopBackOff", "back-off 10s", exitCode=137, message="peer became active"
    ),
    "Unschedulable: 0/1 nodes": pod(
        {"phase": "Pending", "conditions": [{**UNSCHEDULABLE, "message": "0/1 nodes"}]}
    ),
    "Terminating: node n1": pod(READY, deletionTimestamp=timestamp(900)),
}


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("had volume node affinity conflict", True),
        ("didn't match PersistentVolume's node affinity", True),
        ("didn't match Pod's node affinity/selector", False),
        ("Insufficient cpu", False),
    ],
)
def test_pending_pod_is_stranded_only_if_its_volume_is_the_reason(reason, expected) -> None:
    pending = pod({"phase": "Pending", "conditions": [{**UNSCHEDULABLE, "message": reason}]})
    assert has_no_node_for_volume(pending) is expected


@pytest.mark.parametrize("reason", POD_PROBLEMS)
def test_cluster_with_a_failed_pod_is_degraded_and_shows_the_pods_reason(reason: str) -> None:
    status = status_with_third_pod(POD_PROBLEMS[reason])
    assert (status["ready"], status["Degraded"]["status"]) == ("2/3", "True")
    assert status["reason"].startswith(f"c-c: {reason}")
    assert status["members"][2]["reason"].startswith(reason)


def test_member_that_only_its_peers_reach_is_reported_without_advice_about_tunnels() -> None:
    """That is the case while its pod terminates."""
    observation = replace(SILENT, peers={SILENT.members[0].id: True})
    text = problem_text(diagnose_pods(SPEC, observation, NAMES))
    assert "no response from c-a" in text and "tunnel" not in text


def test_old_crash_is_not_given_as_the_reason_for_an_unready_pod() -> None:
    found = waiting("", "", exitCode=137, reason="OOMKilled").to_dict()["status"]
    for started, is_shown in ((990, True), (900, False)):
        found["containerStatuses"][0]["state"] = {"running": {"startedAt": timestamp(started)}}
        assert status_with_third_pod(pod(found))["reason"].startswith("c-c: OOM") == is_shown


def test_restarting_member_degrades_the_cluster_but_needs_no_attention() -> None:
    status = status_with_third_pod(waiting("ContainerCreating", ""))
    assert (status["Degraded"]["status"], status["reason"]) == ("True", "")


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_pod_that_has_ended_is_deleted(phase: str) -> None:
    pods = [pod({"phase": phase}), pod(READY), pod(READY)]
    assert plan(observed(pods)) == StopPod("c-a", f"it has ended ({phase})")


def test_recovery_request_for_a_healthy_cluster_is_refused_visibly() -> None:
    status = status_with_third_pod(pod(READY), recovery=Recovery("c-a", "outage-1"))
    assert (status["Recovery"]["reason"], status["Degraded"]["status"]) == ("Refused", "False")
    assert status["reason"].startswith("spec.recovery is refused")


def test_cluster_that_rejects_the_operator_is_degraded_but_available() -> None:
    members = tuple(replace(member, cause=Cause.CREDENTIALS) for member in SILENT.members)
    status = status_of(Observation(members, has_quorum=True), [pod(READY)] * 3)
    assert (status["Available"]["status"], status["ready"]) == ("True", "3/3")
    assert "can sign in only with TLS" in status["Degraded"]["message"]


@pytest.mark.parametrize("other", [{"is_paused": True}, {"leaders": NAMES}], ids=str)
def test_rejected_sign_in_is_reported_whatever_the_operator_waits_for(other: Any) -> None:
    members = tuple(replace(member, cause=Cause.CREDENTIALS) for member in SILENT.members)
    status = status_of(Observation(members, has_quorum=True), [pod(READY)] * 3, **other)
    assert "can sign in only with TLS" in status["reason"]


def test_failed_reconciliation_makes_good_conditions_unknown_and_keeps_a_split() -> None:
    for leaders, expected in (((), "Unknown"), (NAMES, "True")):
        status = failure_status(status_with_third_pod(pod(READY), leaders=leaders), "error", 0)
        found = {each["type"]: each["status"] for each in status["conditions"]}
        assert found["Split"] == expected and found["Available"] != "True"
        assert found["Progressing"] != "False"


def test_cluster_with_a_quorum_but_no_ready_pod_is_not_available() -> None:
    seen = tuple(replace(member, status=LEADING) for member in SILENT.members)
    members = tuple(Member(member.id, member.name) for member in seen)
    status = status_of(Observation(seen, has_quorum=True), [pod(UNREADY)] * 3, members=members)
    assert (status["ready"], status["Available"]["status"]) == ("0/3", "False")
    assert status["Degraded"]["status"] == "True"


def test_split_cluster_keeps_its_last_member_list_and_says_what_to_do() -> None:
    stray = Observation((replace(SILENT.members[0], status=LEADING),), has_quorum=True)
    status = status_of(stray, [pod(READY)] * 3, members=(Member(1, "c-a", leader=1),))
    assert [member["healthy"] for member in status["members"]] == [False, True, True]
    assert (status["Split"]["status"], status["Degraded"]["status"]) == ("True", "True")
    assert status["leader"] == ""
    assert "lacks c-b" in status["reason"] and "keydeck.dev/retired=true" in status["reason"]


def test_paused_cluster_gives_the_pause_as_the_reason_for_a_missing_member() -> None:
    assert status_with_third_pod(pod(UNREADY), is_paused=True)["reason"].startswith("Paused")


def test_availability_is_unknown_if_pods_are_ready_but_do_not_respond() -> None:
    status = status_of(SILENT, [pod(READY)] * 3)
    assert {status[kind]["status"] for kind in ("Available", "QuorumLost")} == {"Unknown"}
    assert status["ready"] == "0/3"


def test_status_without_a_quorum_shows_no_healthy_member_and_how_to_recover() -> None:
    status = status_of(SILENT, [pod(UNREADY)] * 3, outage="outage-1")
    assert (status["Available"]["status"], status["ready"]) == ("False", "0/3")
    assert "spec.recovery.outage to outage-1" in status["QuorumLost"]["message"]


def test_member_that_became_unhealthy_in_the_future_is_unhealthy_from_now() -> None:
    state = observed([pod(UNREADY)] * 3)
    health = diagnose_pods(SPEC, SILENT, ())
    status = LISTED
    for now in (10**8, 1000, 2000):
        status = new_status(
            SPEC, 1, status, replace(state, now=now), health, None, {}, plan(state), None
        )
    assert {member["unhealthySince"] for member in status["members"]} == {timestamp(1000)}


def test_status_without_a_quorum_says_which_volumes_are_gone() -> None:
    """That decides between waiting and recovering."""
    state = observed([pod(UNREADY)] * 3)
    kept, lost, _ = (replace(found, pod=None) for found in state.instances)
    state = replace(state, instances=(kept, replace(lost, has_data=False)))
    health = diagnose_pods(SPEC, SILENT, ())
    status = new_status(SPEC, 1, LISTED, state, health, None, {}, plan(state), None)
    reasons = [member["reason"] for member in status["members"]]
    assert reasons == ["no pod", "its volume is gone", "its volume is gone"]


def test_only_a_ready_pod_or_a_confirmed_read_is_evidence_against_a_lost_quorum() -> None:
    """After the rollback of its followers' volumes, a leader may be unable to commit."""
    led = Observation(tuple(replace(member, status=LEADING) for member in SILENT.members))
    for observation in (SILENT, led):
        down = diagnose_pods(SPEC, observation, ())
        assert shows_no_quorum(down, has_ready_pod=False)
        assert not shows_no_quorum(down, has_ready_pod=True)
        assert not shows_no_quorum(replace(down, has_quorum=True), has_ready_pod=False)


@pytest.mark.parametrize(
    "cause", [{"wants_auth": True}, {"is_paused": True}, {"leaders": NAMES}], ids=str
)
def test_cluster_whose_service_selects_no_pod_is_not_available(cause: dict[str, Any]) -> None:
    status = status_with_third_pod(pod(READY), **cause)
    assert (status["ready"], status["Available"]["status"]) == ("0/3", "False")


def test_outage_gets_an_id_after_30_seconds_of_uninterrupted_evidence() -> None:
    outage = Outage()
    early = [(True, 100), (True, 129), (False, 130), (True, 131), (True, 160)]
    assert not any(outage.observe(*observation) for observation in early)
    first = outage.observe(True, 161)
    assert first and outage.observe(True, 200) == first
    assert not outage.observe(True, 300)
    assert outage.observe(True, 330) not in ("", first)


@pytest.mark.parametrize(
    ("output", "running", "expected"),
    [
        ("etcd Version: 3.7.5\nKeydeck Version: 0.1.0", "3.5.16", Image("i", program="keydeck")),
        ("etcd Version: 3.6.1", "3.5.16", Image("i", program="etcd")),
        ("etcd Version: 3.6.1", "3.6.9", Image("i", program="etcd")),
    ],
)
def test_image_is_identified_by_its_output(output: str, running: str, expected: Image) -> None:
    assert evaluate_image("i", output, running) == expected


@pytest.mark.parametrize(
    ("output", "problem"),
    [("etcd Version: 3.5.1", "restore a backup"), ("etcd Version: 3.4.1", "3.5 or"), ("", "nor")],
)
def test_unsuitable_image_is_refused(output: str, problem: str) -> None:
    image = evaluate_image("i", output, "3.7.5")
    assert problem in image.problem and not image.is_usable


@pytest.mark.parametrize(("deleted_at", "is_overdue"), [(999, False), (900, True)])
@pytest.mark.parametrize("grace_seconds", [0, 30])
def test_pod_that_the_kubelet_is_just_ending_is_not_overdue(
    grace_seconds: int, deleted_at: int, is_overdue: bool
) -> None:
    ended = pod(
        UNREADY, deletionTimestamp=timestamp(deleted_at), deletionGracePeriodSeconds=grace_seconds
    )
    assert pod_state(ended, 1000).is_overdue == is_overdue


def test_old_pod_that_has_just_been_deleted_needs_no_attention() -> None:
    deleted = pod(READY, creationTimestamp=timestamp(0), deletionTimestamp=timestamp(1020))
    assert not status_with_third_pod(deleted)["reason"]


def status_of_healthy_members(third: Pod, **status: Any) -> dict[str, Any]:
    seen = tuple(replace(member, status=replace(LEADING, **status)) for member in SILENT.members)
    members = tuple(Member(member.id, member.name, is_healthy=True) for member in seen)
    pods = [pod(READY), pod(READY), third]
    return status_of(Observation(seen, has_quorum=True), pods, members=members)


def test_enabled_downgrade_is_a_problem() -> None:
    status = status_of_healthy_members(pod(READY), downgrade_target="3.6.0")
    assert status["Degraded"]["status"] == "True" and "downgrade cancel" in status["reason"]


def test_earlier_exit_of_a_healthy_member_is_no_advice_to_delete_its_volume() -> None:
    status = status_of_healthy_members(POD_PROBLEMS["Its volume has no data"])
    assert "has no data" not in status["reason"]


def test_zero_replicas_do_not_end_the_pods_that_keep_deleted_volumes() -> None:
    state = observed([pod(READY)] * 3)
    deleted = tuple(replace(found, has_volume=False) for found in state.instances)
    assert "Raise spec.replicas" in str(plan(replace(state, replicas=0, instances=deleted)))


def test_status_without_a_quorum_names_a_damaged_member() -> None:
    first, *others = SILENT.members
    seen = Observation((replace(first, cause=Cause.DAMAGED), *others))
    assert "c-a is damaged" in status_of(seen, [pod(UNREADY)] * 3)["reason"]


def test_ready_pods_that_do_not_respond_are_reported_with_the_connection_to_allow() -> None:
    reason = status_of(SILENT, [pod(READY)] * 3)["reason"]
    assert "NetworkPolicy" in reason and "port 2379" in reason and "another machine" not in reason
    assert "NetworkPolicy" not in status_of(SILENT, [pod(UNREADY)] * 3)["reason"]


@pytest.mark.parametrize(("created", "is_reported"), [(960, False), (800, True)])
def test_member_that_cannot_join_is_reported_only_after_dns_caches_have_expired(
    created: int, is_reported: bool
) -> None:
    failed = waiting("CrashLoopBackOff", "", exitCode=1, message=FETCH_FAILED).to_dict()["status"]
    annotations = {INITIAL_CLUSTER: "c-a=url,c-c=url"}
    joining = pod(failed, annotations=annotations, creationTimestamp=timestamp(created))
    reason = status_with_third_pod(joining)["reason"]
    assert ("port 2380" in reason) if is_reported else (reason == "")
