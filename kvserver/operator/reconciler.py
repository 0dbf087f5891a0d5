"""Observes one EtcdCluster, moves it one step toward its spec, and updates its status.

`plan.py` chooses the step. This module carries it out, through the Kubernetes API or the cluster's
own API.

A member's "settings" are its options and its pod template. They are recorded on the member's
volume, so a restarted pod gets the same settings again, even if the spec has changed. The step
`UpdatePod` deletes that record, and the next pod then follows the spec.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from lightkube import ApiError, Client
from lightkube.resources.core_v1 import PersistentVolumeClaim, Pod
from prometheus_client import Counter, Gauge

from kvserver.admin.kubernetes_objects.quantity import to_integer
from kvserver.client import CallFailed
from kvserver.observability.logs import Logger
from kvserver.operator import manifests, root_password, steps, tasks
from kvserver.operator.backups import backup_problem, scheduled_backups, target_problem
from kvserver.operator.certificates import create_authorities, ensure_certificate, identities
from kvserver.operator.continuous_backup import continuous_problem
from kvserver.operator.manifests import (
    FORMER,
    JOINED,
    LAST_IMAGE,
    LAST_SETTINGS,
    LEAVING,
    READY_REVISION,
    RECOVERING,
    REMOVED,
    RETIRED,
    VOTER,
    StartOptions,
)
from kvserver.operator.members import name_of
from kvserver.operator.objects import (
    FORBIDDEN,
    INVALID,
    NOT_FOUND,
    TOO_MANY_REQUESTS,
    EtcdCluster,
    Objects,
    Refused,
    address_of,
)
from kvserver.operator.observer import ClusterObserver, ObservedCluster
from kvserver.operator.plan import plan, serving
from kvserver.operator.pods import requested_image
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.state import SEVERAL_IMAGES, ClusterState
from kvserver.operator.status import new_status
from kvserver.operator.steps import Step, Wait
from kvserver.platform.clock import Clock

BUSY_SECONDS = 1.0
IDLE_SECONDS = 15.0
"""The time between reconciliations if a cluster matches its spec; otherwise `BUSY_SECONDS`
applies."""
QUOTA_LAG_SECONDS = 30.0
"""How long a ResourceQuota may still count a deleted pod."""
TEMPORARY_MEMBERSHIP_ERRORS = ("unhealthy cluster", "in sync with leader")
"""Parts of the errors with which a cluster postpones a membership change for a few seconds."""
FAILURES = Counter(
    "keydeck_operator_reconcile_failures_total",
    "Reconciliations that failed and were tried again",
    ["namespace", "cluster"],
)
CONDITIONS = Gauge(
    "keydeck_operator_condition",
    "1 if a condition of an EtcdCluster is true, 0 if it is false, -1 if it is unknown",
    ["namespace", "cluster", "condition"],
)
EXPORTED = ("Available", "BackupFresh", "Degraded", "QuorumLost", "Split")
GAUGE_VALUES = {"True": 1, "False": 0, "Unknown": -1}


def export_conditions(namespace: str, cluster: str, conditions: Iterable[Any]) -> None:
    """Export a cluster's `conditions` as metrics. Remove the metrics of absent conditions."""
    values = {condition["type"]: GAUGE_VALUES[condition["status"]] for condition in conditions}
    for kind in EXPORTED:
        if kind in values:
            CONDITIONS.labels(namespace, cluster, kind).set(values[kind])
        else:
            CONDITIONS.remove(namespace, cluster, kind)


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
        self._errors: list[str] = []
        """The errors of the current reconciliation that didn't end it."""
        self._starting_since: dict[str, float] = {}
        """The monotonic time of the first attempt to create each missing pod."""
        self._applied: object = None
        """The spec, manifests and certificates that were last applied without an error."""
        self._apply_again_at = 0.0
        """The monotonic time at which the operator next re-applies even unchanged manifests."""

    def close(self) -> None:
        self._observer.close()

    def reconcile(self, cluster: Mapping[str, Any]) -> float:
        """Move the cluster one step toward its spec; return the seconds until the next call.

        Raises lightkube's `ApiError` or `CallFailed`; the caller should then retry.
        """
        spec = ClusterSpec.parse(cluster, self._settings.tools_image)
        last_status = cluster.get("status") or {}
        self._errors = []
        observed = self._observer.observe(spec, last_status)
        if not spec.is_paused:
            self._apply_shared_objects(spec, last_status, observed)
        step = plan(observed.state)
        self._log.debug("step", cluster=spec.name, step=repr(step))
        # Don't bootstrap a cluster while its Services or certificates can't be applied. Only the
        # steps that undo an earlier attempt may run then.
        starts_over = isinstance(
            step, steps.DeleteUnboundClaim | steps.RetireVolume | steps.StopPod
        )
        if self._errors and not (observed.state.is_formed or starts_over):
            step = Wait(self._errors[0], is_problem=True)
        if not spec.is_paused:
            self._update_labels_and_volumes(spec, observed)
            if step.is_action:
                step = self._attempt(spec, observed, step)
        # A plain `Step` means that there is nothing to do.
        is_idle = type(step) is Step
        if self._errors and is_idle:
            step = Wait(self._errors[0], is_problem=True)
        self._report(spec, cluster, last_status, observed, step)
        return IDLE_SECONDS if is_idle else BUSY_SECONDS

    @contextmanager
    def _reporting_errors(self, spec: ClusterSpec) -> Iterator[None]:
        """Show an error in the status, and continue with the other work."""
        try:
            yield
        except (ApiError, Refused) as error:
            FAILURES.labels(spec.namespace, spec.name).inc()
            self._errors.append(str(error))

    # Shared objects

    def _apply_shared_objects(
        self, spec: ClusterSpec, last_status: Mapping[str, Any], observed: ObservedCluster
    ) -> None:
        """Apply the Services, the PodDisruptionBudget and the certificates.

        The number of pods that the budget requires is computed from the voters in the previous
        status. So this number rises before a pod gets the label `VOTER`, and falls only after a pod
        has lost that label."""
        instances = observed.state.instances
        voters = [member for member in last_status.get("members", []) if not member.get("learner")]
        selected = (
            instance.name for instance in instances if instance.pod and instance.pod.has_clients
        )
        shared = manifests.shared_objects(spec, len(voters) or spec.replicas, selected)
        names = [instance.name for instance in instances if not instance.is_retired or instance.pod]
        certificates = identities(spec, names) if spec.has_tls else {}
        now = self._clock.monotonic()
        if (spec, shared, certificates) == self._applied and now < self._apply_again_at:
            return
        for manifest in shared:
            with self._reporting_errors(spec):
                self._objects.apply(manifest)
        wall = self._clock.wall()
        seconds = self._settings.certificate_seconds
        with self._reporting_errors(spec):
            if certificates:
                exists = observed.state.is_formed or any(map(address_of, observed.pods.values()))
                create_authorities(self._objects, spec, wall, is_new=not exists)
                self._objects.delete_certificates(spec, keep=certificates)
        for name, identity in certificates.items():
            with self._reporting_errors(spec):
                ensure_certificate(self._objects, spec, name, identity, wall, seconds)
        self._applied = None if self._errors else (spec, shared, certificates)
        self._apply_again_at = now + IDLE_SECONDS

    # Acting

    def _attempt(self, spec: ClusterSpec, observed: ObservedCluster, step: Step) -> Step:
        """Execute a step, and return the step to show in the status.

        If the step fails, the result is usually a `Wait` with the error. But if a pod or root's
        password is rejected, the next possible step is executed and returned instead."""
        try:
            is_restart = isinstance(step, steps.StartPod) and not step.forces_new_cluster
            if not (is_restart or self._observer.is_current(spec, observed)):
                return Wait("Checking the cluster again before the next step")
            self._execute(spec, observed, step)
        except (ApiError, CallFailed, Refused) as error:
            if isinstance(error, ApiError) and error.status.code == TOO_MANY_REQUESTS:
                return Wait(f"{type(step).__name__} has to wait: {error}")
            if any(text in str(error) for text in TEMPORARY_MEMBERSHIP_ERRORS):
                return Wait("Waiting for the cluster to accept the next membership change")
            FAILURES.labels(spec.namespace, spec.name).inc()
            text = f"{type(step).__name__} failed: {error}"
            return self._attempt_another(spec, observed, step, text)
        return step

    def _attempt_another(
        self, spec: ClusterSpec, observed: ObservedCluster, failed: Step, error: str
    ) -> Step:
        """Continue with a step that doesn't depend on the `failed` step, or return a `Wait`."""
        state = observed.state
        if isinstance(failed, steps.StartPod):
            state = replace(state, rejected_pods=state.rejected_pods | {failed.name})
            step = plan(state)
            if step.is_action and step != failed:
                self._errors.append(error)
                return self._attempt(spec, replace(observed, state=state), step)
        elif isinstance(failed, steps.EnableAuth | steps.ChangePassword) and state.is_formed:
            self._errors.append(error)
            step = plan(replace(state, wants_auth=False, wants_new_password=False))
            return self._attempt(spec, observed, step) if step.is_action else step
        return Wait(error, is_problem=True)

    def _execute(self, spec: ClusterSpec, observed: ObservedCluster, step: Step) -> None:
        objects = self._objects

        def label(name: str, labels: Mapping[str, str | None]) -> None:
            with _ignoring_not_found():
                objects.label(PersistentVolumeClaim, name, labels)

        if isinstance(step, steps.UpdatePod | steps.AddLearner):
            _check_quota(spec, observed)
        match step:
            case steps.CreateVolume(name):
                objects.create(manifests.volume(spec, name))
            case steps.StartPod(name):
                self._start_pod(spec, observed, step)
            case steps.StopPod(name):
                objects.delete(Pod, name)
            case steps.UpdatePod(name):
                self._update_pod(spec, observed.state, name)
            case steps.RequireData(name):
                objects.annotate(
                    Pod, name, manifests.initial_annotations(spec, name, StartOptions())
                )
            case steps.RetireVolume(name):
                label(name, {RETIRED: "true", FORMER: "true"})
            case steps.DeleteUnboundClaim(name):
                objects.delete(PersistentVolumeClaim, name)
            case steps.NoteFormed(name) | steps.NoteJoined(name):
                label(name, {JOINED: "true", LEAVING: None})
            case steps.BeginRecovery(name):
                label(name, {RECOVERING: "true"})
            case steps.CancelRecovery(name):
                label(name, {RECOVERING: None})
            case steps.NoteRecovered(name):
                for other in observed.volumes:
                    if other != name:
                        label(other, {RETIRED: "true", FORMER: "true"})
                label(name, {RECOVERING: None, LEAVING: None})
            case steps.RemoveMember(name):
                label(name, {LEAVING: "true"})
                self._change_members(spec, observed, step)
                instance = observed.state.instance(name)
                if instance and not instance.is_retired:
                    label(name, {RETIRED: REMOVED, FORMER: "true", LEAVING: None})
            case steps.EnableAuth() | steps.ChangePassword():
                self._update_auth(spec, observed)
            case _:
                self._change_members(spec, observed, step)

    def _change_members(self, spec: ClusterSpec, observed: ObservedCluster, step: Step) -> None:
        members = self._observer.members
        assert members is not None and observed.health.leader is not None
        leader = name_of(spec, observed.health.leader)
        match step:
            case steps.AddLearner(name):
                members.add_learner(spec.peer_url(name))
            case steps.Promote(_, member_id):
                members.promote(member_id)
            case steps.RemoveMember(_, member_id):
                members.remove(member_id)
            case steps.DisarmAlarm(member_id):
                members.disarm_alarms(member_id)
            case steps.MoveLeader(member_id):
                members.move_leader(leader, member_id)
            case _:
                raise AssertionError(step)

    def _update_auth(self, spec: ClusterSpec, observed: ObservedCluster) -> None:
        """Give root the Secret's password if it is new, and enable authentication if needed."""
        members = self._observer.members
        assert members is not None and observed.report is not None and observed.password
        state = observed.state
        password = observed.password
        if state.wants_auth:
            members.create_root(password)
        if state.wants_new_password:
            with root_password.recorded(self._objects, spec, observed.report.cluster_id, password):
                members.change_password(password)
        if state.wants_auth:
            members.enable_auth()

    def _start_pod(
        self, spec: ClusterSpec, observed: ObservedCluster, step: steps.StartPod
    ) -> None:
        """Create a member's pod with the settings that its volume records. If the API server no
        longer accepts these settings, use the settings of the spec."""
        name = step.name
        instance = observed.state.instance(step.name)
        assert instance is not None
        peers = []
        if step.joins_cluster:
            peers = [member.name for member in observed.state.members or ()]
        start = StartOptions(
            peers, step.founds_cluster, step.forces_new_cluster, step.converts_to_etcd
        )
        # From here on, `current` has the spec's settings, and `spec` those that the pod will get.
        current = replace(spec, image=step.image)
        spec = current.with_settings(instance.settings)
        now = self._clock.monotonic()
        first_attempt = self._starting_since.setdefault(name, now)
        # An exceeded ResourceQuota is ignored at first, because it may still count the old pod.
        is_late = now - first_attempt >= QUOTA_LAG_SECONDS
        if spec != current and self._dry_run_error(spec, name, counts_quota=is_late):
            spec = current
        if spec.settings != instance.settings:
            error = self._dry_run_error(spec, name, counts_quota=True)
            if error:
                raise error  # the volume must not record settings that no pod has had
        image = step.image if instance.image in ("", step.image) else SEVERAL_IMAGES
        annotations = {LAST_IMAGE: image, LAST_SETTINGS: spec.settings}
        self._objects.annotate(PersistentVolumeClaim, name, annotations)
        self._objects.create(manifests.pod(spec, name, start, manifests.revision(spec)))
        del self._starting_since[name]

    def _update_pod(self, spec: ClusterSpec, state: ClusterState, name: str) -> None:
        """Delete a member's pod and its recorded settings, so that its next pod follows the spec.

        Raises `ApiError`, and deletes nothing, if the API server would reject that next pod."""
        # An exceeded ResourceQuota is ignored, because it still counts the old pod.
        if error := self._dry_run_error(spec, name, counts_quota=False):
            raise error
        # Prefer an eviction: it respects the disruption budget, so it can't coincide with a node
        # drain. Delete the pod directly in two cases where the budget may never allow an eviction:
        # - a voter is down, and the plan has decided that this update can't wait;
        # - the cluster is so small that every restart loses the quorum.
        voters = state.known_voters
        ready_voters = set(filter(state.is_ready, serving(state)))
        if voters <= ready_voters and len(voters) >= manifests.FAULT_TOLERANT_MIN:
            self._objects.evict(name)
        else:
            self._objects.delete(Pod, name)
        with _ignoring_not_found():
            self._objects.annotate(PersistentVolumeClaim, name, {LAST_SETTINGS: None})

    def _dry_run_error(
        self, spec: ClusterSpec, name: str, *, counts_quota: bool
    ) -> ApiError | None:
        """Return the error with which the API server would reject a member's pod, or None. An
        exceeded ResourceQuota is an error only if `counts_quota` is true."""
        try:
            self._objects.dry_run(manifests.pod(spec, f"{name}-new", StartOptions(), ""))
        except ApiError as error:
            if error.status.code not in (*INVALID, FORBIDDEN):
                raise
            if counts_quota or "exceeded quota" not in str(error):
                return error
        return None

    def _update_labels_and_volumes(self, spec: ClusterSpec, observed: ObservedCluster) -> None:
        """Update pod labels and volumes, neither of which needs a pod restart."""
        objects = self._objects
        voters = serving(observed.state)
        for instance in observed.state.instances:
            name = instance.name
            pod = instance.pod
            with self._reporting_errors(spec), _ignoring_not_found():
                if pod and pod.has_clients != (name in voters):
                    objects.label(Pod, name, {VOTER: "true" if name in voters else None})
                if pod and observed.state.works(name) and instance.ready_revision != pod.revision:
                    objects.annotate(PersistentVolumeClaim, name, {READY_REVISION: pod.revision})
                if pod and pod.is_ready and instance.image == SEVERAL_IMAGES:
                    image = requested_image(observed.pods[name])
                    objects.annotate(PersistentVolumeClaim, name, {LAST_IMAGE: image})
            with self._reporting_errors(spec), _ignoring_not_found():
                is_used = instance.has_volume and not instance.is_retired
                if is_used and _can_grow(observed.volumes[name], spec.storage_size):
                    size = {"resources": {"requests": {"storage": spec.storage_size}}}
                    objects.patch(PersistentVolumeClaim, name, {"spec": size})
        if "quota-backend-bytes" in spec.options and spec.has_small_volumes:
            self._errors.append("The option quota-backend-bytes is larger than storage.size")

    # Reporting

    def _report(
        self,
        spec: ClusterSpec,
        cluster: Mapping[str, Any],
        last_status: Mapping[str, Any],
        observed: ObservedCluster,
        step: Step,
    ) -> None:
        state = observed.state
        nodes = {name: _node_of(pod) for name, pod in observed.pods.items()}
        generation = cluster["metadata"].get("generation", 0)
        backups = self._backup_problem(cluster, spec)
        status = new_status(
            spec,
            generation,
            last_status,
            state,
            observed.health,
            observed.report,
            nodes,
            step,
            backups,
            self._errors,
        )
        export_conditions(spec.namespace, spec.name, status["conditions"])
        if status != last_status:
            self._objects.set_status(EtcdCluster, spec.name, status)
        if step.is_action:
            self._record_event(cluster, type(step).__name__, str(step), "Normal")
        if status["reason"] and status["reason"] != last_status.get("reason"):
            self._record_event(cluster, "Problem", status["reason"], "Warning")

    def _record_event(self, cluster: Mapping[str, Any], reason: str, text: str, kind: str) -> None:
        self._objects.record_event(cluster, reason, text, kind)
        log = self._log.warn if kind == "Warning" else self._log.info
        log(text, cluster=cluster["metadata"]["name"])

    def _backup_problem(self, cluster: Mapping[str, Any], spec: ClusterSpec) -> str | None:
        """Describe the problems of the backups; "" if all is well, None if none are configured."""
        if spec.backup is None and spec.continuous_backup is None:
            return None
        now = self._clock.wall()
        problems = [continuous_problem(self._objects, cluster, now)]
        if spec.backup:
            scheduled = scheduled_backups(self._objects, cluster)
            problems.append(target_problem(self._objects, spec.backup.target, scheduled))
            problems.append(backup_problem(spec.backup.schedule, scheduled, now))
            try:
                tasks.check_target(self._objects, spec.backup.target)
            except Refused as error:
                if str(error) not in problems[-1]:
                    problems.append(str(error))
        return ". ".join(filter(None, problems))


@contextmanager
def _ignoring_not_found() -> Iterator[None]:
    """Ignore the error that an object has just been deleted."""
    try:
        yield
    except ApiError as error:
        if error.status.code != NOT_FOUND:
            raise


def _check_quota(spec: ClusterSpec, observed: ObservedCluster) -> None:
    """Raise `Refused` if the spec lowers the quota below the size of the database. The first member
    with that quota would raise a NOSPACE alarm, which stops writes on all members."""
    statuses = (row.member.status for row in observed.health.rows)
    size = max((status.db_size_bytes for status in statuses if status), default=0)
    used = (
        spec.with_settings(instance.settings)
        for instance in observed.state.instances
        if not instance.is_retired
    )
    is_lower = any(old.quota_bytes < 0 or old.quota_bytes > spec.quota_bytes for old in used)
    if is_lower and 0 < spec.quota_bytes <= size:  # a negative quota means none
        raise Refused(
            f"A quota of {spec.quota_bytes:,} bytes would stop all writes, because the database has"
            f" {size:,}. Raise the option quota-backend-bytes, or compact and defragment first"
        )


def _node_of(pod: Pod) -> str:
    if pod.spec is None:
        return ""
    return pod.spec.nodeName or ""


def _can_grow(volume: Any, size: str) -> bool:
    is_bound = volume.status is not None and volume.status.phase == "Bound"
    return is_bound and to_integer(volume.spec.resources.requests["storage"]) < to_integer(size)
