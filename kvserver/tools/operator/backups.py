"""Reconciles EtcdBackup and EtcdRestore objects (spec/operator.md R11).

A separate pod takes and verifies each backup, because only a pod can mount the target volume. The
operator reads the result.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from cronsim import CronSim
from lightkube.resources.core_v1 import Pod

from kvserver.platform.clock import Clock, utc
from kvserver.tools.operator.manifests import (
    BACKUPS,
    CERTIFICATES,
    CLUSTER,
    CONTAINER_SECURITY,
    POD_SECURITY,
    Manifest,
    backup_environment,
    backup_volume,
)
from kvserver.tools.operator.objects import (
    GROUP,
    VERSION,
    EtcdBackup,
    EtcdCluster,
    EtcdRestore,
    Objects,
)
from kvserver.tools.operator.spec import BackupSchedule, BackupTarget
from kvserver.tools.operator.status import timestamp

SCHEDULED = "keydeck.dev/scheduled"
"""The label of backups created by a schedule. Only these are deleted automatically."""
RESULT = "/dev/termination-log"
RUNNING, COMPLETED, FAILED = "Running", "Completed", "Failed"
SCHEDULED_FILES = "-????????-????.db"
SCRIPT = f"""
file={BACKUPS}/$1.db; shift
for endpoint in "$@"; do
  if kvctl --endpoints="$endpoint" snapshot save "$file.part"; then
    kvutl snapshot status "$file.part" -w json > {RESULT}
    mv "$file.part" "$file"
    if [ -n "$S3_BUCKET" ]; then
      if ! error=$(python -P -m kvserver.tools.operator.s3 put "$file" 2>&1); then
        echo "$error" | tail -c 1000 > {RESULT}
        exit 1
      fi
    elif [ -n "$KEEP" ]; then
      ls {BACKUPS}/"$CLUSTER"{SCHEDULED_FILES} | sort -r | tail -n +$((KEEP + 1)) | xargs -r rm --
    fi
    exit
  fi
done
echo "no member has sent a snapshot" > {RESULT}
exit 1
"""


def backup_pod(backup: Mapping[str, Any], cluster: Mapping[str, Any], tools_image: str) -> Manifest:
    """Return the manifest of a pod that saves a snapshot of the cluster and verifies it. The
    snapshot is taken from a healthy follower if there is one."""
    name, spec = backup["metadata"]["name"], cluster["spec"]
    cluster_name, namespace = cluster["metadata"]["name"], cluster["metadata"]["namespace"]
    has_tls = spec.get("tls", {}).get("mode", "Enabled") == "Enabled"
    scheme = "https" if has_tls else "http"
    endpoints = [
        f"{scheme}://{member}.{cluster_name}.{namespace}.svc:2379"
        for member in _followers_first(cluster.get("status", {}))
    ]
    target = BackupTarget.parse(backup["spec"]["target"])
    volumes: list[Manifest] = [backup_volume(target), {"name": "tmp", "emptyDir": {}}]
    mounts: list[Manifest] = [
        {"name": "backups", "mountPath": BACKUPS},
        {"name": "tmp", "mountPath": "/tmp"},
    ]
    keep = ""
    if SCHEDULED in (backup["metadata"].get("labels") or {}):
        keep = str(spec.get("backup", {}).get("keep", ""))
    environment: list[Manifest] = [
        {"name": "CLUSTER", "value": cluster_name},
        {"name": "KEEP", "value": keep},
        *backup_environment(target),
    ]
    if has_tls:
        volumes.append({"name": "tls", "secret": {"secretName": f"{cluster_name}-client-tls"}})
        mounts.append({"name": "tls", "mountPath": CERTIFICATES, "readOnly": True})
        files = {"CACERT": "ca.crt", "CERT": "tls.crt", "KEY": "tls.key"}
        environment += [
            {"name": f"ETCDCTL_{variable}", "value": f"{CERTIFICATES}/{file}"}
            for variable, file in files.items()
        ]
    if "auth" in spec:
        secret = {"name": spec["auth"]["rootSecret"], "key": "password"}
        environment += [
            {"name": "ETCDCTL_USER", "value": "root"},
            {"name": "ETCDCTL_PASSWORD", "valueFrom": {"secretKeyRef": secret}},
        ]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": pod_name(name),
            "namespace": namespace,
            "labels": {"keydeck.dev/backup": name},
            "ownerReferences": [_owner(backup)],
        },
        "spec": {
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "securityContext": POD_SECURITY,
            "volumes": volumes,
            "containers": [
                {
                    "name": "backup",
                    "image": tools_image,
                    "command": ["sh", "-eu", "-c", SCRIPT, "backup", name, *endpoints],
                    "env": environment,
                    "volumeMounts": mounts,
                    "terminationMessagePath": RESULT,
                    "securityContext": CONTAINER_SECURITY,
                }
            ],
        },
    }


def pod_name(backup: str) -> str:
    return f"backup-{backup}"[:63].rstrip("-.")


def _followers_first(status: Mapping[str, Any]) -> list[str]:
    members = [
        member
        for member in status.get("members", [])
        if member["healthy"] and not member["learner"]
    ]
    members.sort(key=lambda member: member["name"] == status.get("leader"))
    return [str(member["name"]) for member in members]


class Backups:
    """Carries out the backups and restores of one namespace. Used by one thread."""

    def __init__(self, objects: Objects, tools_image: str, clock: Clock) -> None:
        self._objects = objects
        self._tools_image = tools_image
        self._clock = clock

    def reconcile_backup(self, backup: Mapping[str, Any]) -> None:
        status = backup.get("status") or {}
        name = backup["metadata"]["name"]
        if status.get("phase") in (COMPLETED, FAILED):
            return
        pod = self._objects.find(Pod, pod_name(name))
        if pod is None:
            cluster = self._objects.find(EtcdCluster, backup["spec"]["cluster"])
            if cluster is None:
                self._end(name, FAILED, f"there is no EtcdCluster {backup['spec']['cluster']}")
            elif _followers_first(cluster.get("status") or {}):
                self._objects.create(backup_pod(backup, cluster, self._tools_image))
                self._objects.set_status(EtcdBackup, name, {"phase": RUNNING})
            elif not status:
                message = "No member answers; the backup waits"
                self._objects.set_status(EtcdBackup, name, {"phase": "Pending", "message": message})
            return
        message = _termination_message(pod)
        if pod.status.phase == "Succeeded":
            found = json.loads(message)
            result = {
                "revision": found["revision"],
                "hash": f"{found['hash']:x}",
                "keys": found["totalKey"],
                "size": found["totalSize"],
                "file": f"{name}.db",
                "verified": True,
            }
            self._end(name, COMPLETED, "", result)
        elif pod.status.phase == "Failed":
            self._end(name, FAILED, message or "the pod failed; its log says why")

    def _end(self, name: str, phase: str, message: str, result: Manifest | None = None) -> None:
        ended = {"phase": phase, "message": message, "completed": timestamp(self._clock.wall())}
        self._objects.set_status(EtcdBackup, name, {**ended, **(result or {})})
        if phase == COMPLETED:
            self._objects.delete(Pod, pod_name(name))

    def schedule(self, cluster: Mapping[str, Any], backup: BackupSchedule) -> None:
        """Create the EtcdBackup that is due, and delete scheduled ones beyond the retention limit.
        A backup's name contains its due time, so it is created only once."""
        meta = cluster["metadata"]
        due = last_due(backup.schedule, self._clock.wall())
        name = f"{meta['name']}-{due:%Y%m%d-%H%M}"
        labels = {CLUSTER: meta["name"], SCHEDULED: "true"}
        found = self._objects.list(EtcdBackup, labels)
        created = datetime.fromisoformat(meta["creationTimestamp"])
        if due >= created and name not in {existing.metadata.name for existing in found}:
            self._objects.create(
                {
                    "apiVersion": f"{GROUP}/{VERSION}",
                    "kind": "EtcdBackup",
                    "metadata": {"name": name, "namespace": meta["namespace"], "labels": labels},
                    "spec": {"cluster": meta["name"], "target": dict(backup.target)},
                }
            )
        for old in expired(found, backup.keep):
            self._objects.delete(EtcdBackup, old)

    # Restores

    def reconcile_restore(self, restore: Mapping[str, Any]) -> None:
        status, spec = restore.get("status") or {}, restore["spec"]
        name, phase = restore["metadata"]["name"], status.get("phase")
        if phase in (COMPLETED, FAILED):
            return
        cluster = self._objects.find(EtcdCluster, spec["name"])
        if phase == RUNNING:
            conditions = ((cluster or {}).get("status") or {}).get("conditions", [])
            if any(
                condition["type"] == "Available" and condition["status"] == "True"
                for condition in conditions
            ):
                self._set_restore(name, COMPLETED, f"EtcdCluster {spec['name']} is available")
            return
        if cluster is not None:
            text = f"EtcdCluster {spec['name']} exists already; a restore never changes a cluster"
            self._set_restore(name, FAILED, text)
            return
        source = spec.get("source") or self._source_of(spec["backup"])
        if source is None:
            self._set_restore(
                name, FAILED, f"EtcdBackup {spec['backup']} isn't there or incomplete"
            )
            return
        source = {**source, "bumpRevision": spec.get("bumpRevision", 0)}
        self._objects.create(
            {
                "apiVersion": f"{GROUP}/{VERSION}",
                "kind": "EtcdCluster",
                "metadata": {
                    "name": spec["name"],
                    "namespace": restore["metadata"]["namespace"],
                },
                "spec": {**spec["cluster"], "restoreFrom": source},
            }
        )
        self._set_restore(name, RUNNING, f"EtcdCluster {spec['name']} begins with the backup")

    def _source_of(self, backup: str) -> Manifest | None:
        found = self._objects.find(EtcdBackup, backup)
        if found is None or (found.get("status") or {}).get("phase") != COMPLETED:
            return None
        return {**found["spec"]["target"], "file": found["status"]["file"]}

    def _set_restore(self, name: str, phase: str, message: str) -> None:
        self._objects.set_status(EtcdRestore, name, {"phase": phase, "message": message})


def last_due(schedule: str, now: float) -> datetime:
    """Return the last time up to `now` that matches a cron schedule. Raises `CronSimError`."""
    return next(CronSim(schedule, utc(now + 1), reverse=True))


def is_fresh(schedule: str, backups: Sequence[Any], now: float) -> bool:
    """Whether a backup was completed within the last two periods of the schedule."""
    times = CronSim(schedule, utc(now + 1), reverse=True)
    next(times)
    before_last = next(times)
    completed = [
        datetime.fromisoformat(status["completed"])
        for backup in backups
        if (status := backup.get("status") or {}).get("phase") == COMPLETED
    ]
    return max(completed, default=utc(0)) >= before_last


def expired(backups: Sequence[Any], keep: int) -> list[str]:
    """Return the names of the completed backups except the newest `keep`."""
    complete = [
        backup for backup in backups if (backup.get("status") or {}).get("phase") == COMPLETED
    ]
    complete.sort(key=lambda backup: str(backup.metadata.name), reverse=True)
    return [str(backup.metadata.name) for backup in complete[keep:]]


def _termination_message(pod: Any) -> str:
    for container in pod.status.containerStatuses or []:
        if container.state and container.state.terminated:
            return (container.state.terminated.message or "").strip()
    return ""


def _owner(backup: Mapping[str, Any]) -> Manifest:
    meta = backup["metadata"]
    return {
        "apiVersion": backup["apiVersion"],
        "kind": backup["kind"],
        "name": meta["name"],
        "uid": meta["uid"],
        "controller": True,
    }
