"""The `status` of an EtcdCluster: what users see with `kubectl get` and `kubectl describe`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kvserver.client.diagnosis import Health, MemberHealth
from kvserver.client.observation import Member
from kvserver.observability.logs import seconds_of
from kvserver.platform.clock import utc
from kvserver.tools.operator.manifests import CLUSTER, Manifest
from kvserver.tools.operator.members import Report
from kvserver.tools.operator.spec import ClusterSpec
from kvserver.tools.operator.state import ClusterState
from kvserver.tools.operator.steps import Step, Wait

QUORUM_LOST_SECONDS = 30.0
"""How long a quorum must be missing before it counts as lost, to allow for pod restarts."""
STOPPED = "Stopped"
RECOVERY_ADVICE = "To continue with a member's data, set spec.recovery.fromMember to its name."


def timestamp(wall_seconds: float) -> str:
    return utc(wall_seconds).strftime("%Y-%m-%dT%H:%M:%SZ")


def unhealthy_since(status: Mapping[str, Any]) -> dict[str, float]:
    """Read from an EtcdCluster's `status` the Unix time at which each member became unhealthy."""
    return {
        member["name"]: seconds_of(member["unhealthySince"])
        for member in status.get("members", [])
        if member.get("unhealthySince")
    }


def known_members(
    spec: ClusterSpec, status: Mapping[str, Any], pod_names: Iterable[str]
) -> tuple[Member, ...]:
    """Return the members listed in the previous status or, if there are none, one per pod."""
    entries = status.get("members") or [{"name": name} for name in sorted(pod_names)]
    return tuple(
        Member(
            id=int(entry.get("id", "0"), 16),
            name=entry["name"],
            is_learner=entry.get("learner", False),
            endpoints=(),
            peer_urls=(spec.peer_url(entry["name"]),),
        )
        for entry in entries
    )


def problem_text(health: Health) -> str:
    """Explain why the operator can't read the member list."""
    if health.is_quorum_lost:  # the advice follows in the condition QuorumLost, if this lasts
        return f"{health.quorum_finding.title}. {health.quorum_finding.summary}"
    texts = [f"{finding.summary} {finding.advice}".strip() for finding in health.problems]
    return " ".join(texts) or "Waiting for the members to respond"


def is_quorum_lost(health: Health, status: Mapping[str, Any], now: float) -> bool:
    """Whether the diagnosis has reported a lost quorum continuously for QUORUM_LOST_SECONDS."""
    return health.is_quorum_lost and any(
        (condition["type"], condition["reason"]) == ("Available", "QuorumLost")
        and now - seconds_of(condition["lastTransitionTime"]) >= QUORUM_LOST_SECONDS
        for condition in status.get("conditions", [])
    )


def new_status(
    spec: ClusterSpec,
    generation: int,
    last: Mapping[str, Any],
    state: ClusterState,
    health: Health,
    report: Report | None,
    nodes: Mapping[str, str],
    step: Step,
    backup_problem: str | None,
) -> Manifest:
    """Build an EtcdCluster's `status`. Values that can't be observed now are copied from `last`,
    the previous status. `backup_problem` is None if there is no backup schedule."""
    members = last.get("members", [])
    if report is not None:
        members = [_member(row, state, nodes) for row in health.rows]
        healthy = sum(member["healthy"] for member in members)
    else:
        healthy = sum(row.is_running for row in health.rows) if health.has_quorum else 0
    problem = str(step) if isinstance(step, Wait) and step.is_problem else ""
    conditions = _Conditions(last, state.now)
    quorum = health.quorum_finding
    reason = quorum.id.title().replace("-", "") if state.replicas else STOPPED
    is_available = health.has_quorum or (False if health.is_quorum_lost else None)
    conditions.set("Available", is_available, reason, quorum.summary)
    is_settled = type(step) is Step
    conditions.set("Progressing", not is_settled, type(step).__name__, str(step))
    conditions.set("Degraded", bool(problem), "Problem" if problem else "AsExpected", problem)
    is_lost = state.is_formed and state.replicas > 0 and state.is_quorum_lost
    advice = f"{quorum.summary} {quorum.advice} {RECOVERY_ADVICE}" if is_lost else ""
    conditions.set("QuorumLost", is_lost, reason, advice)
    if state.replicas and state.replicas % 2 == 0:
        text = f"{state.replicas} members tolerate no more failures than {state.replicas - 1}"
        conditions.set("EvenReplicas", True, "EvenReplicas", text)
    if backup_problem is not None:
        reason = "Old" if backup_problem else "Fresh"
        conditions.set("BackupFresh", not backup_problem, reason, backup_problem)
    sizes = [member.get("dbSize", 0) for member in members]
    return {
        "observedGeneration": generation,
        "formed": state.is_formed,
        "clusterID": f"{report.cluster_id:x}" if report else last.get("clusterID", ""),
        "version": report.version if report else last.get("version", ""),
        "leader": health.leader.name if health.leader else "",
        "replicas": len(members),
        "readyReplicas": healthy,
        "ready": f"{healthy}/{spec.replicas}",
        "selector": f"{CLUSTER}={spec.name}",
        "endpoints": [f"{spec.scheme}://{spec.client_host}:2379"],
        "dbSize": _size(max(sizes, default=0)),
        "members": members,
        "recoveredFrom": state.recovered_from,
        "reason": problem,
        "conditions": conditions.all,
    }


def failure_status(last: Mapping[str, Any], error: str, now: float) -> Manifest:
    """Return the changes to the status of an EtcdCluster that the operator can't reconcile."""
    conditions = _Conditions(last, now)
    conditions.set("Degraded", True, "ReconcileFailed", error)
    others = [found for found in last.get("conditions", []) if found["type"] != "Degraded"]
    return {"reason": error, "conditions": [*others, *conditions.all]}


def _member(row: MemberHealth, state: ClusterState, nodes: Mapping[str, str]) -> Manifest:
    member = row.member
    found = next(other for other in state.members or () if other.id == member.id)
    shown: Manifest = {
        "name": found.name,
        "id": f"{member.id:x}",
        "node": nodes.get(found.name, ""),
        "learner": member.is_learner,
        "healthy": found.is_healthy,
    }
    if member.status is not None:
        shown["version"] = member.status.version
        shown["dbSize"] = member.status.db_size_bytes
        shown["dbSizeInUse"] = member.status.db_in_use_bytes
    if not found.is_healthy:
        since = state.now if found.unhealthy_since is None else found.unhealthy_since
        shown["unhealthySince"] = timestamp(since)
    if not (found.is_healthy and found.has_caught_up):
        shown["reason"] = f"{row.state} ({member.failure})" if member.failure else str(row.state)
    return shown


def _size(size_bytes: int) -> str:
    size = float(size_bytes)
    for unit in ("B", "kB", "MB"):
        if size < 1000:
            return f"{size:.0f} {unit}"
        size /= 1000
    return f"{size:.1f} GB"


class _Conditions:
    """Builds Kubernetes conditions. A condition keeps its transition time until its status
    changes."""

    def __init__(self, last: Mapping[str, Any], now: float) -> None:
        self._before = {condition["type"]: condition for condition in last.get("conditions", [])}
        self._now = now
        self.all: list[Manifest] = []

    def set(self, kind: str, is_true: bool | None, reason: str, message: str) -> None:
        value = "Unknown" if is_true is None else str(is_true)
        before = self._before.get(kind, {})
        changed = timestamp(self._now)
        is_starting = before.get("reason") == STOPPED != reason  # being stopped is not an outage
        if before.get("status") == value and not is_starting:
            changed = before["lastTransitionTime"]
        self.all.append(
            {
                "type": kind,
                "status": value,
                "reason": reason,
                "message": message,
                "lastTransitionTime": changed,
            }
        )
