"""The `status` of an EtcdCluster: what users see with `kubectl get` and `kubectl describe`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from kvserver.platform.clock import utc
from kvserver.tools.operator.manifests import CLUSTER, Manifest
from kvserver.tools.operator.members import ListedMember, Report, version_of
from kvserver.tools.operator.spec import ClusterSpec
from kvserver.tools.operator.state import ClusterState
from kvserver.tools.operator.steps import Step, Wait

QUORUM_LOST_SECONDS = 30.0
"""Members that start need some time; after it the quorum counts as lost."""


def timestamp(wall_seconds: float) -> str:
    return utc(wall_seconds).strftime("%Y-%m-%dT%H:%M:%SZ")


def seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def unhealthy_since(status: Mapping[str, Any]) -> dict[str, float]:
    """Unix times by member name, as the last status has them."""
    return {
        member["name"]: seconds(member["unhealthySince"])
        for member in status.get("members", [])
        if member.get("unhealthySince")
    }


def new_status(
    spec: ClusterSpec,
    generation: int,
    last: Mapping[str, Any],
    state: ClusterState,
    report: Report | None,
    nodes: Mapping[str, str],
    step: Step,
    has_fresh_backup: bool | None,
) -> Manifest:
    """`last` is the status so far; what can't be seen now stays. `nodes`: node names by member.
    `has_fresh_backup` is None without a schedule."""
    members = last.get("members", [])
    if report is not None:
        members = [_member(member, state, report, nodes) for member in report.members]
    healthy = sum(member["healthy"] for member in members) if report is not None else 0
    problem = str(step) if isinstance(step, Wait) and step.is_problem else ""
    conditions = _Conditions(last, state.now)
    has_quorum = report is not None
    reached = "A quorum answers" if has_quorum else "No quorum answers"
    conditions.set("Available", has_quorum, "Quorum" if has_quorum else "NoQuorum", reached)
    is_settled = type(step) is Step
    conditions.set("Progressing", not is_settled, type(step).__name__, str(step))
    conditions.set("Degraded", bool(problem), "Problem" if problem else "AsExpected", problem)
    is_lost = (
        state.is_formed
        and not has_quorum
        and state.replicas > 0
        and state.now - conditions.since("Available") >= QUORUM_LOST_SECONDS
    )
    conditions.set("QuorumLost", is_lost, "NoQuorum" if is_lost else "Quorum", _lost(is_lost, step))
    if state.replicas and state.replicas % 2 == 0:
        text = f"{state.replicas} members tolerate no more failures than {state.replicas - 1}"
        conditions.set("EvenReplicas", True, "EvenReplicas", text)
    if has_fresh_backup is not None:
        text = "" if has_fresh_backup else "No backup was completed in the last two periods"
        reason = "Fresh" if has_fresh_backup else "Old"
        conditions.set("BackupFresh", has_fresh_backup, reason, text)
    sizes = [member.get("dbSize", 0) for member in members]
    return {
        "observedGeneration": generation,
        "formed": state.is_formed,
        "clusterID": f"{report.cluster_id:x}" if report else last.get("clusterID", ""),
        "version": version_of(report.members) if report else last.get("version", ""),
        "leader": next((m.name for m in report.members if m.id == report.leader), "")
        if report
        else "",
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


def _member(
    member: ListedMember, state: ClusterState, report: Report, nodes: Mapping[str, str]
) -> Manifest:
    found = next(one for one in state.members or () if one.id == member.id)
    shown: Manifest = {
        "name": member.name,
        "id": f"{member.id:x}",
        "node": nodes.get(member.name, ""),
        "learner": member.is_learner,
        "healthy": found.is_healthy,
    }
    if member.status is not None:
        shown["version"] = member.status.version
        shown["dbSize"] = member.status.db_size
        shown["dbSizeInUse"] = member.status.db_size_in_use
    if not found.is_healthy:
        since = state.now if found.unhealthy_since is None else found.unhealthy_since
        shown["unhealthySince"] = timestamp(since)
        shown["reason"] = "its data is corrupt" if found.is_corrupt else "it doesn't answer"
    elif not report.has_caught_up(member):
        shown["reason"] = "it is catching up"
    return shown


def _lost(is_lost: bool, step: Step) -> str:
    if not is_lost:
        return ""
    return f"{step}. If they are gone for good, set spec.recovery.fromMember to a member with data"


def _size(size_bytes: int) -> str:
    size = float(size_bytes)
    for unit in ("B", "kB", "MB"):
        if size < 1000:
            return f"{size:.0f} {unit}"
        size /= 1000
    return f"{size:.1f} GB"


class _Conditions:
    """Kubernetes' conditions; the time of the last transition stays while the status does."""

    def __init__(self, last: Mapping[str, Any], now: float) -> None:
        self._before = {one["type"]: one for one in last.get("conditions", [])}
        self._now = now
        self.all: list[Manifest] = []

    def set(self, kind: str, is_true: bool, reason: str, message: str) -> None:
        value = "True" if is_true else "False"
        before = self._before.get(kind, {})
        changed = timestamp(self._now)
        if before.get("status") == value:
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

    def since(self, kind: str) -> float:
        (found,) = [one for one in self.all if one["type"] == kind]
        return seconds(found["lastTransitionTime"])
