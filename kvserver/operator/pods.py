"""Converts Kubernetes' pods and volumes into the classes of `state.py`, from which the operator
plans its next step. Also explains to the user why a pod doesn't run. Pure functions."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from kvserver.operator.claims import claim_state
from kvserver.operator.manifests import (
    FORCED,
    FORMER,
    IMAGE,
    INITIAL_CLUSTER,
    INITIAL_STATE,
    JOINED,
    LAST_IMAGE,
    LAST_SETTINGS,
    LEAVING,
    READY_REVISION,
    RECOVERING,
    REMOVED,
    RETIRED,
    REVISION,
    SERVER,
    VOTER,
)
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.state import Instance, Pod

STARTING_REASONS = ("ContainerCreating", "PodInitializing")
MESSAGE_CHARACTERS_MAX = 300
SIGKILL_EXIT_CODE = 137
CRASH_LOOP_SECONDS = 60.0
"""How long after a restart the previous exit still explains why a container isn't ready."""
RESTART_SECONDS_MAX = 120.0
"""How long a pod may be unready before it counts as stuck. This allows for a restart of the pod or
of another member."""
NO_DATA = "cannot fetch cluster info from peer urls"
"""The error of Keydeck and etcd if they start without data and can't join a cluster."""
EMPTY_VOLUME = (
    "Its volume has no data of this member. Check that it is the right disk. If the other members"
    " have a quorum, give its volume the label keydeck.dev/retired=true to have it replaced"
)
CANNOT_JOIN = (
    "It can't reach the other members. If there is a NetworkPolicy, allow DNS, and connections"
    " between the members on port 2380"
)
OVERDUE_AFTER_SECONDS = 30.0
"""How long after its `deletionTimestamp` a pod that still exists counts as overdue.

A margin is needed because a working kubelet kills the pod only at that time. The kubelet also moves
the timestamp of an ended pod into the past, shortly before the pod disappears."""


def instances(
    spec: ClusterSpec,
    pods: Mapping[str, Any],
    volumes: Mapping[str, Any],
    stranded: Collection[str],
    now: float,
) -> tuple[Instance, ...]:
    """Combine pods and volumes into one `Instance` per member. `stranded` names the members whose
    volume is on a deleted node."""
    result = []
    for name in sorted({*pods, *volumes}):
        pod = pod_state(pods[name], now) if name in pods else None
        if name not in volumes:
            result.append(Instance(name, 0.0, has_data=False, has_volume=False, pod=pod))
            continue
        meta = volumes[name].metadata
        labels = meta.labels or {}
        annotations = meta.annotations or {}
        has_volume = meta.deletionTimestamp is None
        result.append(
            Instance(
                name=name,
                created=meta.creationTimestamp.timestamp(),
                has_data=has_volume and name not in stranded,
                has_volume=has_volume,
                image=annotations.get(LAST_IMAGE, ""),
                settings=annotations.get(LAST_SETTINGS, ""),
                ready_revision=annotations.get(READY_REVISION, ""),
                has_joined=JOINED in labels,
                is_leaving=LEAVING in labels,
                is_retired=FORMER in labels or labels.get(RETIRED, "false") != "false",
                is_removed=labels.get(RETIRED) == REMOVED,
                is_permanently_retired=FORMER in labels,
                is_recovering=RECOVERING in labels,
                claim=claim_state(spec, volumes[name]),
                pod=pod,
            )
        )
    return tuple(result)


def pod_state(pod: Any, now: float) -> Pod:
    annotations = pod.metadata.annotations or {}
    deadline = pod.metadata.deletionTimestamp
    is_overdue = deadline is not None and now > deadline.timestamp() + OVERDUE_AFTER_SECONDS
    problem = "" if deadline else pod_problem(pod, now)
    peers = annotations.get(INITIAL_CLUSTER, "")
    state = annotations.get(INITIAL_STATE)
    has_peers_to_join = "," in peers
    may_start_empty = state == "new" or has_peers_to_join
    unready = _condition(pod, "Ready", "False")
    if unready and unready.lastTransitionTime:
        since = unready.lastTransitionTime
    else:
        since = pod.metadata.creationTimestamp
    is_late = since is not None and now - since.timestamp() > RESTART_SECONDS_MAX
    if NO_DATA in problem and not may_start_empty:
        problem = EMPTY_VOLUME
    elif NO_DATA in problem:
        # Report this only after a delay, because DNS caches can briefly have outdated addresses.
        problem = CANNOT_JOIN if is_late else ""
    if is_overdue:
        problem = f"Terminating: node {pod.spec.nodeName} hasn't stopped the pod"
    ready = _condition(pod, "Ready", "True") if is_ready(pod) else None
    ready_since = ready and ready.lastTransitionTime
    return Pod(
        revision=annotations.get(REVISION, ""),
        is_ready=is_ready(pod),
        is_terminating=deadline is not None,
        is_overdue=is_overdue,
        has_ended=_has_ended(pod),
        forces_new_cluster=FORCED in annotations,
        may_start_empty=may_start_empty,
        has_clients=VOTER in (pod.metadata.labels or {}),
        is_stuck=is_late and not (deadline or is_ready(pod)),
        ready_seconds=now - ready_since.timestamp() if ready_since else 0.0,
        problem=problem,
    )


def is_ready(pod: Any) -> bool:
    """Whether the pod passes its readiness probe and isn't terminating."""
    is_running = pod.metadata.deletionTimestamp is None and not _has_ended(pod)
    return is_running and _condition(pod, "Ready", "True") is not None


def requested_image(pod: Any) -> str:
    """Return the image with which the operator has submitted a member's pod."""
    actual = next(container.image for container in pod.spec.containers if container.name == SERVER)
    return str((pod.metadata.annotations or {}).get(IMAGE, actual))


def termination(pod: Any, container: str) -> Any | None:
    """Return the `terminated` state of a container, or None if the container hasn't ended.

    The pod's phase can't be used instead, because an injected sidecar keeps the pod running."""
    for status in pod.status.containerStatuses or []:
        if status.name == container and status.state:
            return status.state.terminated
    return None


def has_no_node_for_volume(pod: Any) -> bool:
    """Whether the scheduler reports that the pod's volume can't be used on the available nodes.

    The pattern matches two wordings of the scheduler's message, which differs between Kubernetes
    versions."""
    condition = _condition(pod, "PodScheduled", "False")
    return bool(
        condition and re.search("volume('s)? node affinity", condition.message or "", re.IGNORECASE)
    )


def pod_problem(pod: Any, now: float) -> str:
    """Return Kubernetes' reason why a pod doesn't run; "" if it is ready or starts normally."""
    if is_ready(pod):
        return ""
    if pod.status.reason:
        return _text(pod.status.reason, pod.status.message)
    disruption = _condition(pod, "DisruptionTarget", "True") if _has_ended(pod) else None
    condition = disruption or _condition(pod, "PodScheduled", "False")
    if condition:
        return _text(condition.reason, condition.message)
    containers = [*(pod.status.initContainerStatuses or []), *(pod.status.containerStatuses or [])]
    for container in containers:
        if problem := _container_problem(container, now):
            return problem
    return str(pod.status.phase) if _has_ended(pod) else ""


def _container_problem(container: Any, now: float) -> str:
    running = container.state and container.state.running
    if running and now - running.startedAt.timestamp() > CRASH_LOOP_SECONDS:
        return ""
    waiting = container.state and container.state.waiting
    if waiting and waiting.reason not in (*STARTING_REASONS, "CrashLoopBackOff"):
        return _text(waiting.reason, waiting.message)
    ended = container.state and container.state.terminated
    if not ended and container.lastState:
        ended = container.lastState.terminated
    if not ended or (ended.exitCode == 0 and not waiting):
        return ""
    if ended.reason == "OOMKilled":
        return "OOMKilled: raise the memory limit in spec.podTemplate.resources"
    if ended.exitCode == SIGKILL_EXIT_CODE:  # omit the log, which doesn't show the cause
        return f"{container.name} was killed (exit code {SIGKILL_EXIT_CODE})"
    return _text(f"{container.name} exited with code {ended.exitCode}", _last_error(ended.message))


def _last_error(log: str | None) -> str:
    """Return the last error in a container's log, or else the log's last line.

    If the last line is indented, return "see its log" instead. Such a line ends a stack trace or a
    usage text, and explains nothing."""
    lines = (log or "").rstrip().split("\n")
    messages = []
    for line in reversed(lines):
        with suppress(ValueError, KeyError, TypeError):
            fields = json.loads(line)
            text = _text(fields["msg"], fields.get("error"))
            if fields.get("level") in ("error", "fatal", "panic"):
                return text
            messages.append(text)
        if not messages:  # the last line isn't from the logger
            return "see its log" if line[:1].isspace() else line
    return messages[0]


def _text(reason: str, message: str | None) -> str:
    return f"{reason}: {message}"[:MESSAGE_CHARACTERS_MAX].rstrip(". ") if message else reason


def _has_ended(pod: Any) -> bool:
    return pod.status.phase in ("Succeeded", "Failed")


def _condition(pod: Any, kind: str, value: str) -> Any | None:
    for condition in pod.status.conditions or []:
        if condition.type == kind and condition.status == value:
            return condition
    return None
