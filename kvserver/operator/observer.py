"""Observes one EtcdCluster: its Kubernetes objects, its members and its image.

The result is the `ClusterState` from which `plan.py` chooses the next step. It has two views of the
cluster, which can differ: the "members" are the entries of the cluster's member list, and the
"instances" are the pods and volumes in Kubernetes, grouped by member name.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from lightkube.resources.core_v1 import Pod

from kvserver.admin.health.facts import Observation
from kvserver.admin.health.model import Health, MemberHealth
from kvserver.client import CallFailed, Endpoint
from kvserver.operator import manifests, root_password
from kvserver.operator.images import ImageCheck
from kvserver.operator.members import Members, Report, diagnose_pods, name_of
from kvserver.operator.objects import EtcdCluster, Objects, address_of
from kvserver.operator.outage import Outage, shows_no_quorum
from kvserver.operator.plan import lost_since
from kvserver.operator.pods import has_no_node_for_volume, instances, is_ready
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.state import ClusterState, Image, Instance, Member
from kvserver.operator.status import (
    condition_message,
    known_members,
    problem_text,
    unhealthy_since,
)
from kvserver.platform.clock import Clock

SELECTED_NODE = "volume.kubernetes.io/selected-node"
"""The annotation in which Kubernetes records the node that a volume belongs to."""
TLS_KEYS = ("ca.crt", "tls.crt", "tls.key")
NAME_CHARACTERS = "bcdfghjklmnpqrstvwxz2456789"
"""The characters of random name suffixes; without vowels, so that they can't form words."""


@dataclass(frozen=True, slots=True)
class ObservedCluster:
    """The observed state of a cluster and its Kubernetes objects, before the operator acts."""

    state: ClusterState
    health: Health
    report: Report | None
    pods: Mapping[str, Any]
    volumes: Mapping[str, Any]
    password: str = field(repr=False)
    """The password that the user wants root to have; "" if there is none."""


class ClusterObserver:
    """Observes one cluster, and owns the client for its members. Used by one thread."""

    def __init__(self, objects: Objects, clock: Clock) -> None:
        self._objects = objects
        self._clock = clock
        self._outage = Outage()
        self._image_check = ImageCheck(objects, clock)
        self._lost_since: Mapping[str, float] = {}
        self._members_key: object = None
        """The values for which `members` was created. If they change, the client is replaced."""
        self.members: Members | None = None

    def close(self) -> None:
        if self.members is not None:
            self.members.close()
        self.members = None

    def observe(self, spec: ClusterSpec, last_status: Mapping[str, Any]) -> ObservedCluster:
        """Observe the cluster. `last_status` is the EtcdCluster's stored status. Raises lightkube's
        `ApiError` if a Kubernetes request fails."""
        pods = self._objects.pods(spec)
        volumes = self._objects.volumes(spec)
        stranded = [name for name, pod in pods.items() if self._is_stranded(pod, volumes.get(name))]
        all_instances = instances(spec, pods, volumes, stranded, self._clock.wall())
        health, report, problem = self._diagnose(spec, pods, all_instances, last_status)
        password = root_password.wanted(self._objects, spec)
        is_new_password = False
        if password and report:
            is_new_password = root_password.is_new(self._objects, spec, report.cluster_id, password)
        now = self._clock.wall()
        since = unhealthy_since(last_status)
        members = tuple(_member(spec, health, row, since, now) for row in health.rows)
        is_formed = bool(last_status.get("formed")) or any(map(_has_cluster_data, all_instances))
        is_down = shows_no_quorum(health, any(is_ready(pod) for pod in pods.values()))
        foreign_url = _foreign_peer_url(spec, all_instances, volumes)
        is_outage = is_down and is_formed and spec.replicas > 0 and not foreign_url
        has_auth = report is not None and report.has_auth
        ids_with_alarms = {alarm.member_id for alarm in health.alarms}
        ready = {name for name, pod in pods.items() if is_ready(pod)}
        # A ready pod whose member hasn't reported a leader may itself be a second leader, for
        # example if it is missing from the member list. The pods' metrics are then read to find
        # out.
        with_leader = {member.name for member in members if report and member.leader}
        may_have_other_leader = len(ready) > 1 and not ready <= with_leader
        known_ids = {0, *(member.id for member in members)}
        if not report and not problem:
            problem = problem_text(health)
        state = ClusterState(
            now=now,
            replicas=spec.replicas,
            revision=manifests.revision(spec),
            image=self._image(spec, all_instances, report, last_status),
            new_name=f"{spec.name}-{_new_suffix()}",
            is_formed=is_formed,
            instances=all_instances,
            members=members if report else None,
            known_voters=frozenset(member.name for member in members if not member.is_learner),
            leader=health.leader.id if report and health.leader else 0,
            leaders=self.members.leaders(ready) if self.members and may_have_other_leader else (),
            problem="" if report else problem,
            outage=self._outage.observe(is_outage, self._clock.monotonic()),
            foreign_url=foreign_url,
            is_paused=spec.is_paused,
            last_disagreement=condition_message(last_status, "Split"),
            stale_alarms=tuple(sorted(ids_with_alarms - known_ids)),
            replace_after_seconds=spec.replace_after_seconds,
            recovery=spec.recovery,
            missing_secret=root_password.problem(spec, password),
            wants_auth=bool(spec.root_secret) and not has_auth,
            wants_new_password=is_new_password,
        )
        self._lost_since = lost_since(state, self._lost_since)
        state = replace(state, lost_since=self._lost_since)
        return ObservedCluster(state, health, report, pods, volumes, password)

    def is_current(self, spec: ClusterSpec, observed: ObservedCluster) -> bool:
        """Whether the spec, the pods and the volumes are still as they were `observed`, so that a
        step that was planned from them is still valid (spec/operator.md R2)."""
        cluster = self._objects.find(EtcdCluster, spec.name)
        if not cluster or ClusterSpec.parse(cluster, spec.tools_image) != spec:
            return False
        pods = self._objects.pods(spec)
        volumes = self._objects.volumes(spec)
        return _state_to_recheck(pods, volumes) == _state_to_recheck(
            observed.pods, observed.volumes
        )

    def _diagnose(
        self,
        spec: ClusterSpec,
        pods: Mapping[str, Pod],
        all_instances: Sequence[Instance],
        last_status: Mapping[str, Any],
    ) -> tuple[Health, Report | None, str]:
        """Query the members, and return their health, a `Report` and an error message.

        The report is None if the member list couldn't be read. The message is "" unless the
        operator lacks its certificate or the members refuse its requests."""
        current = [instance for instance in all_instances if not instance.is_retired]
        names = (instance.name for instance in current if instance.has_joined or instance.pod)
        known = known_members(spec, last_status, names)
        endpoints: dict[str, Endpoint] = {}
        for instance in current:
            if instance.pod is None or instance.pod.has_ended:
                continue
            if address := address_of(pods[instance.name]):
                endpoints[instance.name] = Endpoint(address, manifests.CLIENT_PORT, spec.has_tls)
        certificate = manifests.operator_certificate_name(spec)
        tls = self._objects.secret(spec, certificate) if spec.has_tls else {}
        ready = {name for name, pod in pods.items() if is_ready(pod)}
        lacks_certificate = spec.has_tls and not all(map(tls.get, TLS_KEYS))
        if not endpoints or lacks_certificate:
            problem = f"Waiting for Secret {certificate}" if endpoints else ""
            return diagnose_pods(spec, Observation(known), ready), None, problem
        key = (spec.uid, endpoints, tls)
        if self.members is None or key != self._members_key:
            self.close()
            self.members = Members(spec, endpoints, tls, known)
            self._members_key = key
        observation = self.members.observe()
        health = diagnose_pods(spec, observation, ready)
        try:
            return health, self.members.report(observation, health), ""
        except CallFailed as error:
            return health, None, f"The members refuse the operator's requests: {error}"

    def _image(
        self,
        spec: ClusterSpec,
        all_instances: Sequence[Instance],
        report: Report | None,
        last_status: Mapping[str, Any],
    ) -> Image:
        is_new = any(instance.had_other_image(spec.image) for instance in all_instances)
        if spec.is_paused:
            return Image(spec.image, is_new)
        if not is_new:
            self._image_check.cancel(spec)
            return Image(spec.image, is_new)
        version = last_status.get("version", "")
        return self._image_check.check(spec, report.version(version) if report else version)

    def _is_stranded(self, pod: Pod, volume: Any) -> bool:
        """Whether a pod can't run because its volume is on a deleted node (spec/operator.md R6)."""
        if volume is None or not has_no_node_for_volume(pod):
            return False
        node = (volume.metadata.annotations or {}).get(SELECTED_NODE, "")
        return bool(node) and self._objects.is_node_gone(node)


def _state_to_recheck(pods: Mapping[str, Any], volumes: Mapping[str, Any]) -> object:
    """Return the facts that must not change between an observation and its step."""
    return (
        {name: (pod.metadata.uid, is_ready(pod)) for name, pod in pods.items()},
        {
            name: (volume.metadata.labels, volume.metadata.deletionTimestamp)
            for name, volume in volumes.items()
        },
    )


def _has_cluster_data(instance: Instance) -> bool:
    """Whether a member has joined and still has its data. A deleted volume counts for as long as
    the member's pod keeps running on it."""
    pod = instance.pod
    is_running = pod is not None and not (
        pod.is_terminating or pod.may_start_empty or instance.is_retired
    )
    return instance.has_joined and (instance.has_volume or is_running)


def _foreign_peer_url(
    spec: ClusterSpec, all_instances: Sequence[Instance], volumes: Mapping[str, Any]
) -> str:
    """Check whether a volume was created for another peer URL than the spec now gives its member,
    for example in another namespace. Return the volume's URL if so, otherwise ""."""
    for instance in all_instances:
        if instance.has_joined and instance.has_volume and not instance.is_retired:
            url = (volumes[instance.name].metadata.annotations or {}).get(manifests.PEER_URL)
            if url not in (None, spec.peer_url(instance.name)):
                return str(url)
    return ""


def _new_suffix() -> str:
    return "".join(secrets.choice(NAME_CHARACTERS) for _ in range(5))


def _member(
    spec: ClusterSpec, health: Health, row: MemberHealth, since: Mapping[str, float], now: float
) -> Member:
    name = name_of(spec, row.member)
    status = row.member.status
    is_corrupt = any(
        (alarm.kind, alarm.member_id) == ("CORRUPT", row.member.id) for alarm in health.alarms
    )
    is_healthy = bool(status and status.leader_id) and not is_corrupt
    return Member(
        id=row.member.id,
        name=name,
        is_learner=row.member.is_learner,
        is_healthy=is_healthy,
        has_caught_up=row.has_caught_up,
        promotion_obstacle=row.member.promotion_obstacle,
        is_corrupt=is_corrupt,
        unhealthy_since=None if is_healthy else since.get(name, now),
        leader=status.leader_id if status else 0,
    )
