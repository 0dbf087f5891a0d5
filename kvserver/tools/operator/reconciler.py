"""Observes one EtcdCluster, moves it one step toward its spec, and updates its status."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from lightkube import ApiError, Client
from lightkube.resources.core_v1 import Pod

from kvserver.client import Endpoint
from kvserver.client.diagnosis import Health, MemberHealth
from kvserver.client.observation import Observation
from kvserver.kubernetes.quantity import to_integer
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.tools.operator import manifests, steps
from kvserver.tools.operator.backups import backup_problem, scheduled_backups
from kvserver.tools.operator.certificates import KeyPair, issue, new_authority, renewal_due
from kvserver.tools.operator.manifests import JOINED, LAST_IMAGE, RETIRED, VOTER, Start
from kvserver.tools.operator.members import Members, Report, diagnose_pods, name_of
from kvserver.tools.operator.objects import (
    EtcdCluster,
    Objects,
    address_of,
    instances,
    is_ready,
    is_unschedulable,
    is_voter,
)
from kvserver.tools.operator.plan import plan
from kvserver.tools.operator.spec import ClusterSpec, downgrade_target, refused_release
from kvserver.tools.operator.state import ClusterState, Member
from kvserver.tools.operator.status import (
    is_quorum_lost,
    known_members,
    new_status,
    problem_text,
    unhealthy_since,
)
from kvserver.tools.operator.steps import Step, Wait

SELECTED_NODE = "volume.kubernetes.io/selected-node"
"""The annotation in which Kubernetes records the node that a volume belongs to."""
BUSY_SECONDS, IDLE_SECONDS = 1.0, 15.0
NAME_CHARACTERS = "bcdfghjklmnpqrstvwxz2456789"
"""The characters of random name suffixes; without vowels, so that they can't form words."""


@dataclass(frozen=True, slots=True)
class Settings:
    """Settings of the operator, which are the same for all clusters."""

    tools_image: str
    """The operator's own container image, which also runs backups and restores."""
    certificate_seconds: float


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The observed state of a cluster and its Kubernetes objects, before the operator acts."""

    state: ClusterState
    health: Health
    report: Report | None
    pods: Mapping[str, Pod]
    volumes: Mapping[str, Any]


class Reconciler:
    """Reconciles one EtcdCluster. Used by one thread."""

    def __init__(
        self, client: Client, namespace: str, settings: Settings, clock: Clock, log: Logger
    ) -> None:
        self._objects = Objects(client, namespace, clock)
        self._settings = settings
        self._clock = clock
        self._log = log
        self._members: Members | None = None
        self._members_key: object = None
        self._last_step = ""
        self._applied: list[manifests.Manifest] = []
        self._apply_again = 0.0
        """The monotonic time at which the operator next re-applies even unchanged manifests."""

    def close(self) -> None:
        if self._members is not None:
            self._members.close()

    def reconcile(self, cluster: Mapping[str, Any]) -> float:
        """Move the cluster one step toward its spec; return the seconds until the next call.

        Raises lightkube's `ApiError` or `CallFailed`; the caller should then retry.
        """
        spec = ClusterSpec.parse(cluster, self._settings.tools_image)
        last = cluster.get("status") or {}
        if not spec.is_paused:
            self._prepare(spec)
        snapshot = self._observe(spec, last)
        step = plan(snapshot.state)
        self._log.debug("step", cluster=spec.name, step=repr(step))
        if not isinstance(step, Wait) and type(step) is not Step:
            self._execute(spec, snapshot, step)
        if not spec.is_paused:
            self._follow_changes(spec, snapshot)
        self._report(spec, cluster, last, snapshot, step)
        return IDLE_SECONDS if type(step) is Step else BUSY_SECONDS

    # Shared objects

    def _prepare(self, spec: ClusterSpec) -> None:
        wanted = list(manifests.shared_objects(spec))
        now = self._clock.monotonic()
        if wanted != self._applied or now >= self._apply_again:
            for manifest in wanted:
                self._objects.apply(manifest)
            self._applied, self._apply_again = wanted, now + IDLE_SECONDS
        if spec.has_tls:
            self._certify(spec, f"{spec.name}-client-tls", "client", [])

    def _certify(self, spec: ClusterSpec, name: str, common_name: str, hosts: list[str]) -> None:
        """Issue or renew the certificate in the Secret `name` if needed (spec/operator.md R10)."""
        if spec.issuer is not None:
            self._objects.apply(manifests.issued_certificate(spec, name, common_name, hosts))
            return
        now = self._clock.wall()
        found = self._objects.secret(spec, name)
        if found and not renewal_due(found["tls.crt"], now):
            return
        authority = self._authority(spec, now)
        pair = issue(authority, common_name, hosts, now, self._settings.certificate_seconds)
        content = {
            "tls.crt": pair.certificate,
            "tls.key": pair.key,
            "ca.crt": authority.certificate,
        }
        self._objects.apply(manifests.secret(spec, name, content, "kubernetes.io/tls"))

    def _authority(self, spec: ClusterSpec, now: float) -> KeyPair:
        name = manifests.authority_name(spec)
        found = self._objects.secret(spec, name)
        if not found:
            pair = new_authority(spec.name, now)
            content = {"tls.crt": pair.certificate, "tls.key": pair.key}
            self._objects.create(manifests.secret(spec, name, content, "kubernetes.io/tls"))
            found = self._objects.secret(spec, name)  # another operator may have created it first
        return KeyPair(found["tls.crt"], found["tls.key"])

    # Observing

    def _observe(self, spec: ClusterSpec, last: Mapping[str, Any]) -> Snapshot:
        pods, volumes = self._objects.pods(spec), self._objects.volumes(spec)
        health, report = self._diagnose(spec, pods, last)
        stranded = [name for name, pod in pods.items() if self._is_stranded(pod, volumes.get(name))]
        now = self._clock.wall()
        members: tuple[Member, ...] | None = None
        if report is not None:
            since = unhealthy_since(last)
            members = tuple(_member(spec, health, row, since, now) for row in health.rows)
        version = report.version if report else ""
        has_password = bool(self._root_password(spec))
        downgrade = downgrade_target(version, spec.release) if version else ""
        announced = {status.downgrade_target for status in report.statuses} if report else set()
        recovered_from = last.get("recoveredFrom") or ""
        state = ClusterState(
            now=now,
            replicas=spec.replicas,
            revision=manifests.revision(spec),
            new_name=f"{spec.name}-{new_suffix()}",
            is_formed=bool(last.get("formed"))
            or any(JOINED in (volume.metadata.labels or {}) for volume in volumes.values()),
            instances=instances(spec, pods, volumes, stranded),
            members=members,
            leader=health.leader.id if report and health.leader else 0,
            problem="" if report else problem_text(health),
            is_quorum_lost=is_quorum_lost(health, last, now),
            is_paused=spec.is_paused,
            is_durable=spec.is_durable,
            replace_after_seconds=spec.replace_after_seconds,
            recover_from=spec.recover_from,
            recovered_from=recovered_from if spec.recover_from else "",
            change_refused=refused_release(version, spec.release) if version else "",
            downgrade_to="" if downgrade in announced else downgrade,
            is_full=report is not None and report.is_full,
            can_free_space=report is not None and report.can_free_space(spec.quota_bytes),
            missing=""
            if has_password or not spec.root_secret
            else f"Secret {spec.root_secret} needs the key password"
            f" and the label {manifests.CLUSTER}={spec.name}",
            wants_auth=has_password and report is not None and not report.has_auth,
        )
        return Snapshot(state, health, report, pods, volumes)

    def _diagnose(
        self, spec: ClusterSpec, pods: Mapping[str, Pod], last: Mapping[str, Any]
    ) -> tuple[Health, Report | None]:
        known = known_members(spec, last, pods)
        endpoints = {
            name: Endpoint(address, manifests.CLIENT_PORT, spec.has_tls)
            for name, pod in pods.items()
            if (address := address_of(pod))
        }
        tls = self._objects.secret(spec, f"{spec.name}-client-tls") if spec.has_tls else {}
        ready = {name for name, pod in pods.items() if is_ready(pod)}
        if not endpoints or (spec.has_tls and not tls):  # cert-manager may not have issued it yet
            return diagnose_pods(spec, Observation(known), ready), None
        password = self._root_password(spec)
        key = (endpoints, tls, password)
        if self._members is None or key != self._members_key:
            self.close()
            self._members = Members(spec, endpoints, tls, password, known)
            self._members_key = key
        observation = self._members.observe()
        health = diagnose_pods(spec, observation, ready)
        return health, self._members.report(observation, health)

    def _root_password(self, spec: ClusterSpec) -> str:
        if not spec.root_secret:
            return ""
        return self._objects.secret(spec, spec.root_secret).get("password", b"").decode()

    def _is_stranded(self, pod: Pod, volume: Any) -> bool:
        """Whether a pod can't run because its volume is on a deleted node (spec/operator.md R6)."""
        if volume is None or not is_unschedulable(pod):
            return False
        node = (volume.metadata.annotations or {}).get(SELECTED_NODE, "")
        return bool(node) and self._objects.is_node_gone(node)

    # Acting

    def _execute(self, spec: ClusterSpec, snapshot: Snapshot, step: Step) -> None:
        objects = self._objects
        match step:
            case steps.CreateVolume(name):
                objects.create(manifests.volume(spec, name))
            case steps.StartPod(name):
                self._start_pod(spec, snapshot, step)
            case steps.StopPod(name):
                objects.delete(Pod, name)
            case steps.DeleteVolume(name):
                objects.delete_volume(spec, name)
            case steps.NoteFormed(name) | steps.NoteJoined(name):
                objects.label_volume(spec, name, {JOINED: "true"})
            case steps.NoteRecovered(name):
                for other in snapshot.volumes:
                    if other != name:
                        objects.label_volume(spec, other, {RETIRED: "true"})
            case _:
                self._change_members(spec, snapshot, step)

    def _change_members(self, spec: ClusterSpec, snapshot: Snapshot, step: Step) -> None:
        members = self._members
        assert members is not None and snapshot.health.leader is not None
        leader = name_of(spec, snapshot.health.leader)
        match step:
            case steps.AddLearner(name):
                members.add_learner(spec.peer_url(name))
            case steps.Promote(_, member_id):
                members.promote(member_id)
            case steps.RemoveMember(_, member_id):
                members.remove(member_id)
            case steps.MoveLeader(member_id):
                members.move_leader(leader, member_id)
            case steps.AnnounceDowngrade(version):
                members.announce_downgrade(version)
            case steps.EnableAuth():
                members.enable_auth()
                self._members_key = None  # calls need a token from now on
            case steps.FreeSpace():
                members.free_space(leader, spec.quota_bytes)
            case _:
                raise AssertionError(step)

    def _start_pod(self, spec: ClusterSpec, snapshot: Snapshot, step: steps.StartPod) -> None:
        name = step.name
        if spec.has_tls:
            hosts = manifests.member_hosts(spec, name)
            self._certify(spec, manifests.certificate_name(name), name, hosts)
        known = [member.name for member in snapshot.state.members or ()]
        if step.founds_cluster or step.forces_new_cluster:
            known = []
        cluster = {other: spec.peer_url(other) for other in {name, *known}}
        last_image = (snapshot.volumes[name].metadata.annotations or {}).get(LAST_IMAGE, "")
        start = Start(
            cluster,
            is_new_cluster=step.founds_cluster,
            forces_new_cluster=step.forces_new_cluster,
            converts_to_etcd="keydeck" in last_image and "keydeck" not in spec.image,
        )
        self._objects.create(manifests.pod(spec, name, start, snapshot.state.revision))
        if last_image != spec.image:
            self._objects.note_image(spec, name)

    def _follow_changes(self, spec: ClusterSpec, snapshot: Snapshot) -> None:
        """Update pod labels, certificates and volume sizes, none of which needs a pod restart."""
        voters = {member.name for member in snapshot.state.voters if member.is_healthy}
        if snapshot.report is None:
            # Clients may work although the operator's requests fail, so label restarted voters.
            voters = {name for name, pod in snapshot.pods.items() if is_voter(pod)}
            members = (row.member for row in snapshot.health.rows)
            voters |= {member.name for member in members if member.id and not member.is_learner}
        for name, pod in snapshot.pods.items():
            if is_voter(pod) != (name in voters):
                self._label_voter(name, name in voters)
            if spec.has_tls:
                hosts = manifests.member_hosts(spec, name)
                self._certify(spec, manifests.certificate_name(name), name, hosts)
        self._objects.follow_reclaim(spec, snapshot.volumes)
        for name, volume in snapshot.volumes.items():
            if spec.is_durable and _is_smaller(volume, spec.storage_size):
                try:
                    self._objects.resize_volume(name, spec.storage_size)
                except ApiError as error:  # not every storage class supports it
                    self._log.warn("the volume isn't enlarged", volume=name, error=str(error))

    def _label_voter(self, name: str, is_voting: bool) -> None:
        try:
            self._objects.label_pod(name, {VOTER: "true" if is_voting else None})
        except ApiError as error:
            if error.status.code != 404:  # the pod has just been deleted
                raise

    # Reporting

    def _report(
        self,
        spec: ClusterSpec,
        cluster: Mapping[str, Any],
        last: Mapping[str, Any],
        snapshot: Snapshot,
        step: Step,
    ) -> None:
        state = snapshot.state
        if isinstance(step, steps.NoteRecovered):
            state = replace(state, recovered_from=step.name)
        if isinstance(step, steps.NoteFormed):
            state = replace(state, is_formed=True)
        nodes = {
            name: (pod.spec.nodeName if pod.spec else None) or ""
            for name, pod in snapshot.pods.items()
        }
        generation = cluster["metadata"].get("generation", 0)
        backups = self._backup_problem(spec)
        status = new_status(
            spec, generation, last, state, snapshot.health, snapshot.report, nodes, step, backups
        )
        if status != last:
            self._objects.set_status(EtcdCluster, spec.name, status)
        if str(step) != self._last_step and type(step) is not Step:
            is_problem = isinstance(step, Wait) and step.is_problem
            if is_problem or not isinstance(step, Wait):
                kind = "Warning" if is_problem else "Normal"
                self._objects.record_event(cluster, type(step).__name__, str(step), kind)
                self._log.info(str(step), cluster=spec.name)
        self._last_step = str(step)

    def _backup_problem(self, spec: ClusterSpec) -> str | None:
        if spec.backup is None:
            return None
        scheduled = scheduled_backups(self._objects, spec)
        return backup_problem(spec.backup.schedule, scheduled, self._clock.wall())


def _member(
    spec: ClusterSpec, health: Health, row: MemberHealth, since: Mapping[str, float], now: float
) -> Member:
    name, status = name_of(spec, row.member), row.member.status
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
        is_corrupt=is_corrupt,
        unhealthy_since=None if is_healthy else since.get(name, now),
    )


def new_suffix() -> str:
    return "".join(secrets.choice(NAME_CHARACTERS) for _ in range(5))


def _is_smaller(volume: Any, size: str) -> bool:
    return to_integer(volume.spec.resources.requests["storage"]) < to_integer(size)
