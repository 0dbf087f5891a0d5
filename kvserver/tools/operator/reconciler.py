"""Observes one EtcdCluster, moves it one step toward its spec, and updates its status."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from lightkube import ApiError, Client
from lightkube.resources.core_v1 import Pod
from prometheus_client import Counter

from kvserver.client import CallFailed
from kvserver.kubernetes.quantity import to_integer
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.tools.operator import manifests, steps
from kvserver.tools.operator.backups import backup_problem, scheduled_backups
from kvserver.tools.operator.certificates import KeyPair, issue, new_authority, renewal_due
from kvserver.tools.operator.continuous_backup import continuous_problem
from kvserver.tools.operator.manifests import JOINED, RECOVERING, RETIRED, VOTER, Start
from kvserver.tools.operator.members import name_of
from kvserver.tools.operator.objects import INVALID, EtcdCluster, Objects, Refused, is_voter
from kvserver.tools.operator.observer import ClusterObserver, ObservedCluster
from kvserver.tools.operator.plan import plan
from kvserver.tools.operator.pods import is_ready
from kvserver.tools.operator.spec import ClusterSpec
from kvserver.tools.operator.state import SEVERAL_IMAGES
from kvserver.tools.operator.status import new_status
from kvserver.tools.operator.steps import Step, Wait

BUSY_SECONDS, IDLE_SECONDS = 1.0, 15.0
TOO_EARLY = ("unhealthy cluster", "in sync with leader")
"""Parts of the errors with which a cluster postpones a membership change for a few seconds."""
FAILURES = Counter(
    "keydeck_operator_reconcile_failures_total",
    "Reconciliations that failed and were tried again",
    ["namespace", "cluster"],
)


@dataclass(frozen=True, slots=True)
class Settings:
    """Settings of the operator, which are the same for all clusters."""

    tools_image: str
    """The operator's own container image, which also runs backups and restores."""
    certificate_seconds: float


class Reconciler:
    """Reconciles one EtcdCluster. Used by one thread."""

    def __init__(
        self, client: Client, namespace: str, settings: Settings, clock: Clock, log: Logger
    ) -> None:
        self._objects = Objects(client, namespace, clock)
        self._settings = settings
        self._clock = clock
        self._log = log
        self._observer = ClusterObserver(self._objects, clock)
        self._names: set[str] = set()
        """The members that had a pod or a volume when unused certificates were last deleted."""
        self._applied: list[manifests.Manifest] = []
        self._apply_again = 0.0
        """The monotonic time at which the operator next re-applies even unchanged manifests."""

    def close(self) -> None:
        self._observer.close()

    def reconcile(self, cluster: Mapping[str, Any]) -> float:
        """Move the cluster one step toward its spec; return the seconds until the next call.

        Raises lightkube's `ApiError` or `CallFailed`; the caller should then retry.
        """
        spec = ClusterSpec.parse(cluster, self._settings.tools_image)
        last = cluster.get("status") or {}
        if not spec.deletes_volumes:  # neither a pause nor a failure may delay this protection
            self._objects.follow_reclaim(spec, self._objects.volumes(spec))
        problem = ""
        try:
            if not spec.is_paused:
                self._prepare(spec)
        except (ApiError, Refused) as error:
            if not last.get("formed"):
                raise
            problem = str(error)  # a running cluster still needs its pods and a true status
        observed = self._observer.observe(spec, last)
        step = plan(observed.state)
        self._log.debug("step", cluster=spec.name, step=repr(step))
        if not spec.is_paused:
            self._record_passwords(spec, observed)
            if step.is_action:
                step = self._attempt(spec, observed, step)
            self._follow_changes(spec, observed)
        if problem and type(step) is Step:
            step = Wait(problem, True)
        self._report(spec, cluster, last, observed, step)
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

    def _record_passwords(self, spec: ClusterSpec, observed: ObservedCluster) -> None:
        accepted, passwords = self._observer.password, observed.passwords
        if observed.report and accepted and passwords.to_record(accepted) != passwords.recorded:
            name, content = manifests.passwords_name(spec), passwords.to_record(accepted)
            self._objects.apply(manifests.secret(spec, name, content, "Opaque"))

    # Acting

    def _attempt(self, spec: ClusterSpec, observed: ObservedCluster, step: Step) -> Step:
        """Execute a step and return it. If it fails, return a `Wait` with the error, so that the
        status is still updated."""
        try:
            self._execute(spec, observed, step)
        except (ApiError, CallFailed) as error:
            if any(text in str(error) for text in TOO_EARLY):
                return Wait("Waiting for the cluster to accept the next membership change")
            FAILURES.labels(spec.namespace, spec.name).inc()
            return Wait(f"{type(step).__name__} failed: {error}", True)
        return step

    def _execute(self, spec: ClusterSpec, observed: ObservedCluster, step: Step) -> None:
        objects = self._objects
        match step:
            case steps.CreateVolume(name):
                objects.create(manifests.volume(spec, name))
            case steps.StartPod(name):
                self._start_pod(spec, observed, step)
            case steps.StopPod(name):
                self._stop_pod(spec, observed, name)
            case steps.DeleteVolume(name):
                objects.delete_volume(spec, name)
            case steps.NoteFormed(name) | steps.NoteJoined(name):
                objects.label_volume(spec, name, {JOINED: "true"})
            case steps.BeginRecovery(name):
                objects.label_volume(spec, name, {RECOVERING: "true"})
            case steps.CancelRecovery(name):
                objects.label_volume(spec, name, {RECOVERING: None})
            case steps.NoteRecovered(name):
                for other in observed.volumes:
                    if other != name:
                        objects.label_volume(spec, other, {RETIRED: "true"})
                objects.label_volume(spec, name, {RECOVERING: None})
            case _:
                self._change_members(spec, observed, step)

    def _change_members(self, spec: ClusterSpec, observed: ObservedCluster, step: Step) -> None:
        members, password = self._observer.members, observed.passwords.wanted
        assert members is not None and observed.health.leader is not None
        leader = name_of(spec, observed.health.leader)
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
                members.enable_auth(password)
            case steps.ChangePassword():
                members.change_password(password)
                self._observer.password = password
            case steps.FreeSpace():
                members.free_space(leader, spec.quota_bytes)
            case _:
                raise AssertionError(step)

    def _start_pod(
        self, spec: ClusterSpec, observed: ObservedCluster, step: steps.StartPod
    ) -> None:
        name = step.name
        if spec.has_tls:
            hosts = manifests.member_hosts(spec, name)
            self._certify(spec, manifests.certificate_name(name), name, hosts)
        known = [name_of(spec, row.member) for row in observed.health.rows]
        if step.founds_cluster or step.forces_new_cluster:
            known = []
        cluster = {other: spec.peer_url(other) for other in {name, *known}}
        start = Start(cluster, step.founds_cluster, step.forces_new_cluster, step.converts_to_etcd)
        instance = observed.state.instance(name)
        if instance is not None and instance.image != step.image:
            self._objects.note_image(spec, name, SEVERAL_IMAGES if instance.image else step.image)
        spec = replace(spec, image=step.image)
        self._objects.create(manifests.pod(spec, name, start, manifests.revision(spec)))

    def _stop_pod(self, spec: ClusterSpec, observed: ObservedCluster, name: str) -> None:
        """Delete a pod. Raises `ApiError` instead if the pod works and its replacement would be
        invalid, which the CRD can't rule out."""
        if spec.replicas and is_ready(observed.pods[name]):
            try:
                self._objects.dry_run(manifests.pod(spec, f"{name}-new", Start({}), ""))
            except ApiError as error:
                if error.status.code in INVALID:  # a quota has room once the old pod is gone
                    raise
        self._objects.delete(Pod, name)

    def _follow_changes(self, spec: ClusterSpec, observed: ObservedCluster) -> None:
        """Update pod labels, certificates and volume sizes, none of which needs a pod restart."""
        voters = {member.name for member in observed.state.voters if member.is_healthy}
        if observed.report is None:
            # Clients may work although the operator's requests fail, so label restarted voters.
            voters = {name for name, pod in observed.pods.items() if is_voter(pod)}
            members = (row.member for row in observed.health.rows)
            voters |= {member.name for member in members if member.id and not member.is_learner}
        for name, pod in observed.pods.items():
            if is_voter(pod) != (name in voters):
                self._label_voter(name, name in voters)
            if spec.has_tls:
                hosts = manifests.member_hosts(spec, name)
                self._certify(spec, manifests.certificate_name(name), name, hosts)
        for instance in observed.state.instances:
            if instance.image == SEVERAL_IMAGES and instance.pod and instance.pod.is_ready:
                image = observed.pods[instance.name].spec.containers[0].image
                self._objects.note_image(spec, instance.name, image)
        names = {instance.name for instance in observed.state.instances}
        if names != self._names:
            self._objects.delete_certificates(spec, keep=names)
            self._names = names
        self._objects.follow_reclaim(spec, observed.volumes)
        for name, volume in observed.volumes.items():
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
        observed: ObservedCluster,
        step: Step,
    ) -> None:
        state = observed.state
        nodes = {
            name: (pod.spec.nodeName if pod.spec else None) or ""
            for name, pod in observed.pods.items()
        }
        generation = cluster["metadata"].get("generation", 0)
        backups = self._backup_problem(cluster, spec)
        status = new_status(
            spec, generation, last, state, observed.health, observed.report, nodes, step, backups
        )
        if status != last:
            self._objects.set_status(EtcdCluster, spec.name, status)
        if step.is_action:
            self._record_event(cluster, type(step).__name__, str(step), "Normal")
        if status["reason"] and status["reason"] != last.get("reason"):
            self._record_event(cluster, "Problem", status["reason"], "Warning")

    def _record_event(self, cluster: Mapping[str, Any], reason: str, text: str, kind: str) -> None:
        self._objects.record_event(cluster, reason, text, kind)
        self._log.info(text, cluster=cluster["metadata"]["name"])

    def _backup_problem(self, cluster: Mapping[str, Any], spec: ClusterSpec) -> str | None:
        if spec.backup is None and spec.continuous_backup is None:
            return None
        now = self._clock.wall()
        problems = [continuous_problem(self._objects, cluster, now)]
        if spec.backup:
            scheduled = scheduled_backups(self._objects, spec)
            problems.append(backup_problem(spec.backup.schedule, scheduled, now))
        return ". ".join(filter(None, problems))


def _is_smaller(volume: Any, size: str) -> bool:
    return to_integer(volume.spec.resources.requests["storage"]) < to_integer(size)
