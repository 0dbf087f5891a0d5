"""Takes the backups that EtcdBackup objects and schedules ask for (spec/operator.md R11)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from itertools import islice
from typing import Any

from cronsim import CronSim, CronSimError
from lightkube.resources.core_v1 import PersistentVolumeClaim

from kvserver.operator import tasks
from kvserver.operator.manifests import (
    CERTIFICATES,
    CLIENT_PORT,
    CLUSTER,
    MANAGED,
    Manifest,
    operator_certificate_name,
)
from kvserver.operator.objects import (
    GROUP,
    VERSION,
    EtcdBackup,
    EtcdCluster,
    Objects,
    Refused,
)
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.status import condition_message
from kvserver.operator.tasks import (
    COMPLETED,
    FAILED,
    PENDING,
    RUNNING,
    Task,
    Unfinished,
    phase_of,
)
from kvserver.platform.clock import utc

SCHEDULED = "keydeck.dev/scheduled"
"""The label of backups created by a schedule. Only these are deleted automatically. Its value is
the cluster's ID, so that a restored cluster doesn't count the backups of its predecessor."""
RUNNING_MAX = 2
"""Backups of one schedule that run at once. With 1, a pod on a dead node would block the rest."""
SCRIPT = """
python -P -m kvserver.operator.transfer save --keep="$KEEP" -- "$URL" "$DIRECTORY" > "$RESULT"
"""


def take_backup(objects: Objects, backup: Mapping[str, Any], tools_image: str) -> Manifest:
    """Advance a backup and return the fields of its final status. Raises `Unfinished` or `Refused`
    until it is complete."""
    if (result := tasks.result(objects, backup)) is not None:
        return {**result, "verified": True, "message": ""}
    name = backup["spec"]["cluster"]
    cluster = objects.find(EtcdCluster, name)
    if cluster is None:
        raise Unfinished(FAILED, f"EtcdCluster {name} doesn't exist")
    spec = ClusterSpec.parse(cluster, tools_image)
    status = cluster.get("status") or {}
    if not (_followers_first(status) and status.get("clusterID")):
        raise Unfinished(PENDING, f"Waiting for a healthy member of {name}")
    metadata = backup["metadata"]
    if cluster_id := (metadata.get("labels") or {}).get(SCHEDULED):
        # Copies of old objects have no status. Their snapshots would displace the old files.
        created = datetime.fromisoformat(metadata["creationTimestamp"]).timestamp()
        due = _due_name(name, cluster_id, spec.backup.schedule, created) if spec.backup else ""
        if not due or cluster_id != status["clusterID"] or metadata["name"] < due:
            raise Unfinished(FAILED, "Its time has passed; the files of earlier runs are unchanged")
        if condition_message(status, "Split"):
            raise Unfinished(PENDING, f"Waiting until the members of {name} agree")
        others = (one for one in scheduled_backups(objects, cluster) if phase_of(one) == RUNNING)
        running = {one.metadata.name for one in others} - {metadata["name"]}
        if len(running) >= RUNNING_MAX:
            raise Unfinished(PENDING, f"Waiting until {' or '.join(sorted(running))} has ended")
    tasks.start(objects, backup, spec, backup_task(backup, spec, status))


def backup_task(backup: Mapping[str, Any], spec: ClusterSpec, status: Mapping[str, Any]) -> Task:
    """Return the task that saves a snapshot, if possible of a follower."""
    directory, keep, target = f"manual/{backup['metadata']['name']}", 0, backup["spec"]["target"]
    if spec.backup and SCHEDULED in (backup["metadata"].get("labels") or {}):
        directory, keep = f"scheduled/{spec.name}-{status['clusterID']}", spec.backup.keep
    urls = (f"{spec.scheme}://{spec.host(m)}:{CLIENT_PORT}" for m in _followers_first(status))
    variables = {
        "ETCDCTL_ENDPOINTS": ",".join(urls),
        "URL": tasks.url_of(target, directory),
        "DIRECTORY": directory,
        "KEEP": str(keep),
    }
    return client_task(spec, "backup", SCRIPT, target, variables)


def client_task(
    spec: ClusterSpec,
    name: str,
    script: str,
    target: Mapping[str, Any],
    variables: dict[str, str],
) -> Task:
    """Return a task that has the operator's certificate in kvctl's environment variables."""
    volumes = {}
    if spec.has_tls:
        volumes[CERTIFICATES] = {"secret": {"secretName": operator_certificate_name(spec)}}
        files = {"CACERT": "ca.crt", "CERT": "tls.crt", "KEY": "tls.key"}
        variables |= {f"ETCDCTL_{kind}": f"{CERTIFICATES}/{file}" for kind, file in files.items()}
    return Task(name, script, target, variables, volumes)


def _followers_first(status: Mapping[str, Any]) -> list[str]:
    members = [
        member
        for member in status.get("members", [])
        if member["healthy"] and not member["learner"]
    ]
    members.sort(key=lambda member: member["name"] == status.get("leader"))
    return [str(member["name"]) for member in members]


# Schedules


def follow_schedule(objects: Objects, cluster: Mapping[str, Any], now: float) -> None:
    """Create the EtcdBackup that is due, and delete scheduled ones beyond the retention limit.
    A backup's name contains its due time, so it is created only once. A new schedule begins with
    the backup that was last due."""
    spec = ClusterSpec.parse(cluster)
    if spec.backup is None or spec.is_paused or spec.replicas == 0:
        return
    labels, found = _labels(cluster), scheduled_backups(objects, cluster)
    name = _due_name(spec.name, labels[SCHEDULED], spec.backup.schedule, now)
    if labels[SCHEDULED] and name not in {existing.metadata.name for existing in found}:
        objects.create(
            {
                "apiVersion": f"{GROUP}/{VERSION}",
                "kind": "EtcdBackup",
                "metadata": {"name": name, "namespace": spec.namespace, "labels": labels},
                "spec": {"cluster": spec.name, "target": dict(spec.backup.target)},
            }
        )
    for old in expired(found, spec.backup.keep):
        if old != name:  # it would be taken again and again, and displace all files
            objects.delete(EtcdBackup, old)


def _due_name(cluster: str, cluster_id: str, schedule: str, now: float) -> str:
    return f"{cluster}-{cluster_id[:6]}-{last_due(schedule, now)[0]:%Y%m%d-%H%M}"


def scheduled_backups(objects: Objects, cluster: Mapping[str, Any]) -> list[Any]:
    """Return the backups that a cluster's schedule has created, newest first."""
    found = objects.list(EtcdBackup, _labels(cluster))
    return sorted(
        found, key=lambda one: (one.metadata.creationTimestamp, one.metadata.name), reverse=True
    )


def _labels(cluster: Mapping[str, Any]) -> dict[str, str]:
    cluster_id = (cluster.get("status") or {}).get("clusterID", "")
    return {CLUSTER: cluster["metadata"]["name"], SCHEDULED: cluster_id, **MANAGED}


def last_due(schedule: str, now: float) -> tuple[datetime, datetime]:
    """Return the last two times up to `now` that match a cron schedule, the later one first.
    Raises `Refused` if the schedule is invalid."""
    try:
        last, before_last = islice(CronSim(schedule, utc(now + 1), reverse=True), 2)
    except CronSimError as error:
        raise Refused(f"spec.backup.schedule is invalid: {error}") from None
    except ValueError:
        raise Refused("spec.backup.schedule is invalid: no date matches it") from None
    return last, before_last


def backup_problem(schedule: str, backups: Sequence[Any], now: float) -> str:
    """Explain why none of `backups` (newest first) was completed within the last two periods of the
    schedule. Return "" if one was."""
    try:
        _, before_last = last_due(schedule, now)
    except Refused as error:
        return str(error)
    statuses = [(backup.metadata.name, backup.status) for backup in backups if backup.status]
    for _, status in statuses:
        is_complete = status.get("phase") == COMPLETED
        if is_complete and datetime.fromisoformat(status["completed"]) >= before_last:
            return ""
    text = "No backup was completed in the last two periods"
    return ". ".join([text, *(f"{name}: {found.get('message')}" for name, found in statuses[:1])])


def target_problem(objects: Objects, target: Mapping[str, Any], backups: Sequence[Any]) -> str:
    """Explain that the target was changed or created again since the last completed one of
    `backups` (newest first), or return ""."""
    last = next((backup for backup in backups if phase_of(backup) == COMPLETED), None)
    if last is None:
        return ""
    name = target.get("persistentVolumeClaim")
    claim = objects.find(PersistentVolumeClaim, name) if name else None
    completed = datetime.fromisoformat(last.status["completed"])
    if last["spec"]["target"] == target and not (
        claim and completed < claim.metadata.creationTimestamp
    ):
        return ""
    newest = backups[0].metadata.name
    return f"The target is newer than the last backup. To repeat it, delete EtcdBackup {newest}"


def expired(backups: Sequence[Any], keep: int) -> list[str]:
    """Return the names of the `backups` (newest first) that are no longer needed. Only the newest
    pending one stays; otherwise all would run after an outage and displace the earlier files."""
    limits = {COMPLETED: keep, FAILED: keep, PENDING: 1}
    return [
        str(old.metadata.name)
        for phase, limit in limits.items()
        for old in [backup for backup in backups if phase_of(backup) == phase][limit:]
    ]
