"""The conditions of an EtcdCluster whose member list the operator can't read."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from kvserver.client.observation import Cause, Observation
from kvserver.tools.operator.members import diagnose_pods
from kvserver.tools.operator.spec import ClusterSpec
from kvserver.tools.operator.state import ClusterState
from kvserver.tools.operator.status import is_quorum_lost, known_members, new_status, problem_text
from kvserver.tools.operator.steps import Wait

SPEC = ClusterSpec.parse(
    {
        "apiVersion": "v1",
        "kind": "EtcdCluster",
        "metadata": {"name": "c", "namespace": "n", "uid": "u"},
        "spec": {"image": "keydeck"},
    }
)
PODS = ("c-a", "c-b", "c-c")
SILENT = Observation(known_members(SPEC, {}, PODS))


def conditions(*passes: tuple[float, Observation, tuple[str, ...], int]) -> dict[str, Any]:
    """Return the conditions by type after reconciling each (time, observation, ready pods,
    replicas)."""
    status: dict[str, Any] = {}
    for now, observation, ready, replicas in passes:
        health = diagnose_pods(SPEC, observation, ready)
        is_lost = is_quorum_lost(health, status, now)
        state = ClusterState(now, replicas, "r", "c-d", is_formed=True, is_quorum_lost=is_lost)
        step = Wait(problem_text(health), is_problem=True)
        status = new_status(SPEC, 1, status, state, health, None, {}, step, None)
    return {condition["type"]: condition for condition in status["conditions"]}


def test_cluster_that_rejects_the_operators_password_is_degraded_but_available() -> None:
    members = tuple(replace(member, cause=Cause.CREDENTIALS) for member in SILENT.members)
    rejected = Observation(members, has_quorum=True)
    found = conditions((0, rejected, PODS, 3), (600, rejected, PODS, 3))
    assert (found["Available"]["status"], found["QuorumLost"]["status"]) == ("True", "False")
    assert "password" in found["Degraded"]["message"]


def test_availability_is_unknown_if_pods_are_ready_but_do_not_respond() -> None:
    found = conditions((0, SILENT, PODS, 3), (600, SILENT, PODS, 3))
    assert (found["Available"]["status"], found["QuorumLost"]["status"]) == ("Unknown", "False")


def test_quorum_lost_condition_is_set_only_after_the_quorum_has_been_missing_for_a_while() -> None:
    passes = [(0, SILENT, PODS, 3), (600, SILENT, (), 3), (620, SILENT, (), 3)]
    assert conditions(*passes)["QuorumLost"]["status"] == "False"
    lost = conditions(*passes, (630, SILENT, (), 3))["QuorumLost"]
    assert lost["status"] == "True"
    assert "spec.recovery.fromMember" in lost["message"]


def test_time_spent_with_zero_replicas_does_not_count_toward_the_quorum_lost_condition() -> None:
    found = conditions((0, SILENT, (), 0), (600, SILENT, (), 3), (601, SILENT, (), 3))
    assert found["QuorumLost"]["status"] == "False"
