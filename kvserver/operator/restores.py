"""Creates an EtcdCluster from a backup, as an EtcdRestore asks (spec/operator.md R15).

1. A pod restores the backup to a new volume, and reports the new cluster's random ID.
2. The operator creates the EtcdCluster, paused, with that ID in an annotation.
3. The operator switches the cluster to the new volume, and ends the pause. Volumes of an earlier
   cluster with the same name are kept, but no longer used.
4. The restore is complete when the cluster serves the restored data.

The EtcdCluster doesn't mention the backup, so applying it again can't repeat the restore.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from lightkube import ApiError
from lightkube.resources.core_v1 import ConfigMap, PersistentVolumeClaim, Pod

from kvserver.operator import manifests, root_password, tasks
from kvserver.operator.certificates import create_authorities
from kvserver.operator.manifests import CLUSTER, DATA, JOINED, LAST_IMAGE, MANAGED, Manifest
from kvserver.operator.objects import INVALID, EtcdBackup, EtcdCluster, EtcdRestore, Objects
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.state import SEVERAL_IMAGES
from kvserver.operator.tasks import COMPLETED, FAILED, PENDING, RUNNING, NotCompleted, Task
from kvserver.platform.clock import SystemClock

RESTORED_BY = "keydeck.dev/restored-by"
"""The annotation of an EtcdCluster that holds the UID of the EtcdRestore that created it."""
RESTORED_ID = "keydeck.dev/restored-cluster-id"
"""The annotation of an EtcdCluster with the cluster ID in the restored data. A cluster that started
from old data, or without data, has a different ID."""
REPLACED_BY = "keydeck.dev/replaced-by"
"""The label of a volume that is kept but no longer used. It holds the name of the EtcdRestore."""
# The last line copies the notes of `kvctl backup download` to the result, which users see in the
# status. It leaves out a newly generated password.
SCRIPT = """
file=${TMPDIR:-/tmp}/backup.db
: > "$file.txt"
if [ -n "$FILE" ]; then
  python -P -m kvserver.operator.transfer fetch -- "$URL" "$FILE" "$file"
else
  kvctl backup download ${TIME:+--at="$TIME"} --rev="${REVISION:-0}" \\
    --timeline="${TIMELINE:-0}" -- "$URL" "$file" > "$file.txt"
  cat "$file.txt" >&2
fi
kvutl snapshot verify "$file"
rm -rf "$DATA"
kvutl snapshot restore "$file" --data-dir "$DATA" $FLAGS
python -P -m kvserver.operator.transfer restored -- "$file" "$DATA" > "$RESULT"
sed "1d; s/is now .*/the pod's log has a new one./" "$file.txt" | head -c 3000 >> "$RESULT"
"""


def restore_cluster(objects: Objects, restore: Mapping[str, Any], tools_image: str) -> Manifest:
    """Take the next step of an EtcdRestore. Once the restore is complete, return its status fields.

    Raises `NotCompleted` if the restore is pending, is running or has failed. Raises `Refused` if
    it needs an object that the operator may not use."""
    name = restore["spec"]["name"]
    is_switched = "clusterID" in (restore.get("status") or {})
    cluster = objects.find(EtcdCluster, name)
    if cluster is None or not _was_created_by(cluster, restore):
        if is_switched:
            raise NotCompleted(FAILED, f"EtcdCluster {name} was deleted before it became available")
        spec = _admit(objects, restore, cluster, tools_image)
        objects.create(_paused_cluster(restore, _restore_to_volume(objects, restore, spec)))
        raise NotCompleted(RUNNING, f"Created EtcdCluster {name}")
    spec = ClusterSpec.parse(cluster, tools_image)
    if is_switched:
        restored_id = restore["status"]["clusterID"]
    else:
        restored_id = cluster.metadata.annotations.get(RESTORED_ID, "")
        _switch_to_restored_volume(objects, restore, spec)
        objects.set_status(EtcdRestore, restore["metadata"]["name"], {"clusterID": restored_id})
    return _final_status(restore, spec, cluster.get("status") or {}, restored_id)


def _was_created_by(cluster: Any, restore: Mapping[str, Any]) -> bool:
    annotations = cluster.metadata.annotations or {}
    return bool(annotations.get(RESTORED_BY) == restore["metadata"]["uid"])


def _admit(
    objects: Objects, restore: Mapping[str, Any], cluster: Any, tools_image: str
) -> ClusterSpec:
    """Check that the restore may run now, and return the spec of the new cluster. Raises
    `NotCompleted` otherwise. This also records the restore's name in a ConfigMap."""
    name = restore["spec"]["name"]
    is_repeated = _record_and_detect_repeat(objects, restore)
    if cluster is not None and cluster.metadata.deletionTimestamp is None:
        text = "Delete it, then create an EtcdRestore with a new name"
        raise NotCompleted(FAILED, f"EtcdCluster {name} exists and was not changed. {text}")
    pods = objects.list(Pod, {CLUSTER: name, **MANAGED})
    if cluster is not None or any(pod.metadata.deletionTimestamp is None for pod in pods):
        raise NotCompleted(
            PENDING, f"Waiting for the old cluster {name} and its pods to be deleted"
        )
    try:
        created = objects.dry_run(_paused_cluster(restore))
    except ApiError as error:
        if error.status.code in INVALID:
            raise NotCompleted(FAILED, str(error)) from None
        raise
    unknown = list(_dropped_fields(restore["spec"]["cluster"], created["spec"], "spec.cluster"))
    if unknown:
        raise NotCompleted(FAILED, f"An EtcdCluster has no such fields: {', '.join(unknown)}")
    spec = ClusterSpec.parse(created, tools_image)
    volumes = objects.volumes(spec) if is_repeated else {}
    if volumes:
        raise NotCompleted(
            FAILED,
            "An EtcdRestore with this name was applied before, so the volumes"
            f" {', '.join(sorted(volumes))} were not replaced. To continue with their data, apply"
            f" EtcdCluster {name}. To replace them, create an EtcdRestore with a new name",
        )
    if text := root_password.problem(spec, root_password.wanted(objects, spec)):
        # The spec asks for authentication, which may be disabled in the restored data. Enabling it
        # needs root's password, so wait until the Secret has one.
        raise NotCompleted(PENDING, text)
    return spec


def _dropped_fields(given: object, kept: Any, path: str) -> Iterator[str]:
    """Yield the paths of the fields that are in `given` but not in `kept`, the API server's copy.
    The API server drops unknown fields without an error."""
    if isinstance(given, list):
        for index, (item, kept_item) in enumerate(zip(given, kept, strict=False)):
            yield from _dropped_fields(item, kept_item, f"{path}[{index}]")
    elif isinstance(given, Mapping):
        for name, value in sorted(given.items()):
            if name in kept:
                yield from _dropped_fields(value, kept[name], f"{path}.{name}")
            elif value is not None:
                yield f"{path}.{name}"


def _record_and_detect_repeat(objects: Objects, restore: Mapping[str, Any]) -> bool:
    """Record the request in a ConfigMap that outlives it, and return whether an earlier EtcdRestore
    had the same name. That is the case when manifests are deleted and applied again."""
    meta = restore["metadata"]
    name = f"etcdrestore-{meta['name']}"
    if (record := objects.find(ConfigMap, name)) is not None:
        return bool((record.data or {}).get("uid") != meta["uid"])
    metadata = {"name": name, "namespace": meta["namespace"], "labels": MANAGED}
    objects.create(
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": metadata,
            "data": {"uid": meta["uid"]},
        }
    )
    return False


def _restore_to_volume(objects: Objects, restore: Mapping[str, Any], spec: ClusterSpec) -> str:
    """Restore the backup to the first member's volume, and return the cluster ID that the pod has
    reported. Raises `NotCompleted` until that is done."""
    source, expected_hash = _source(objects, restore["spec"])
    name = _first_member(restore)
    objects.create({**manifests.volume(spec, name), "metadata": tasks.owned_by(restore, name)})
    result = tasks.collect_result(objects, restore)
    if result is None:
        # This call always raises, so the code below runs only when the pod has a result.
        tasks.start(objects, restore, spec, restore_task(restore, spec, source))
    if expected_hash not in ("", result["hash"]):
        text = f"its hash is {result['hash']}, but the EtcdBackup recorded {expected_hash}"
        raise NotCompleted(FAILED, f"{source['file']} has been replaced: {text}")
    restored_id = result.pop("clusterID", "")  # in the status, it means that step 3 is done
    objects.set_status(EtcdRestore, restore["metadata"]["name"], result)
    return str(restored_id)


def _source(objects: Objects, wanted: Mapping[str, Any]) -> tuple[Manifest, str]:
    """Return the location of the backup, and its hash if an EtcdBackup has recorded one."""
    if "source" in wanted:
        return wanted["source"], ""
    backup = objects.find(EtcdBackup, wanted["backup"])
    if backup is None or tasks.phase_of(backup) == FAILED:
        text = "doesn't exist or has failed. To restore a file, use spec.source"
        raise NotCompleted(FAILED, f"EtcdBackup {wanted['backup']} {text}")
    if tasks.phase_of(backup) != COMPLETED:
        raise NotCompleted(PENDING, f"Waiting for EtcdBackup {wanted['backup']} to complete")
    return {**backup["spec"]["target"], "file": backup.status["file"]}, backup.status["hash"]


def restore_task(restore: Mapping[str, Any], spec: ClusterSpec, source: Manifest) -> Task:
    """Return the task that writes the data directory of a cluster with one member."""
    name = _first_member(restore)
    flags = [
        f"--name={name}",
        f"--initial-cluster={name}={spec.peer_url(name)}",
        f"--initial-advertise-peer-urls={spec.peer_url(name)}",
        f"--initial-cluster-token={restore['metadata']['uid']}",
    ]
    variables = {
        "URL": tasks.url_of(source, source.get("directory", "")),
        "FILE": source.get("file", ""),
        "TIME": source.get("time", ""),
        "TIMELINE": str(source.get("timeline", 0)),
        "REVISION": str(source.get("revision", 0)),
        "DATA": manifests.data_directory(name, spec.namespace),
        "FLAGS": " ".join(flags),
    }
    volumes = {DATA: {"persistentVolumeClaim": {"claimName": name}}}
    return Task("restore", SCRIPT, source, variables, volumes=volumes)


def _paused_cluster(restore: Mapping[str, Any], restored_id: str = "") -> Manifest:
    meta = restore["metadata"]
    return {
        "apiVersion": restore["apiVersion"],
        "kind": "EtcdCluster",
        "metadata": {
            "name": restore["spec"]["name"],
            "namespace": meta["namespace"],
            "annotations": {RESTORED_BY: meta["uid"], RESTORED_ID: restored_id},
        },
        "spec": {**restore["spec"]["cluster"], "paused": True},
    }


def _switch_to_restored_volume(
    objects: Objects, restore: Mapping[str, Any], spec: ClusterSpec
) -> None:
    """Replace the paused cluster's volumes with the restored volume, then let the cluster start. An
    interrupted call can be repeated."""
    name = _first_member(restore)
    volumes = objects.volumes(spec)
    if name not in volumes:
        if not spec.is_paused:  # its members may be running on the old volumes
            raise NotCompleted(
                FAILED, f"EtcdCluster {spec.name} was started before the restore ended"
            )
        if spec.has_tls:
            create_authorities(objects, spec, SystemClock().wall(), is_new=True)
        for old in volumes:
            labels = {CLUSTER: None, REPLACED_BY: restore["metadata"]["name"]}
            objects.patch(PersistentVolumeClaim, old, {"metadata": {"labels": labels}})
        # The tools image has written the data. If the members run another image, mark the volume as
        # during an image change, because the data may have to be converted.
        image = spec.image if spec.image == spec.tools_image else SEVERAL_IMAGES
        wanted = manifests.volume(spec, name)["metadata"]
        metadata = {
            "labels": {**wanted["labels"], JOINED: "true"},
            "annotations": {**wanted["annotations"], LAST_IMAGE: image},
            "ownerReferences": None,
        }
        objects.patch(PersistentVolumeClaim, name, {"metadata": metadata})
    is_paused = restore["spec"]["cluster"].get("paused", False)
    objects.patch(EtcdCluster, spec.name, {"spec": {"paused": is_paused}})


def _final_status(
    restore: Mapping[str, Any], spec: ClusterSpec, status: Mapping[str, Any], expected: str
) -> Manifest:
    """Return the restore's final status fields. Raises `NotCompleted` unless the cluster's `status`
    shows that it serves the restored data, whose cluster ID is `expected`."""
    actual = status.get("clusterID")
    if actual and actual != expected:
        text = f"has the ID {actual}, but the restored data has {expected}"
        raise NotCompleted(FAILED, f"EtcdCluster {spec.name} {text}")
    if not (actual and status.get("readyReplicas")):
        text = f"Waiting for EtcdCluster {spec.name} to start"
        raise NotCompleted(RUNNING, _with_report(restore, text, status.get("reason", "")))
    text = f"EtcdCluster {spec.name} serves the data of the backup"
    if spec.root_secret:
        text += f". The user root gets the password in Secret {spec.root_secret}"
    if spec.backup is None and spec.continuous_backup is None:
        text += ". It is not being backed up: set its spec.backup or spec.continuousBackup"
    return {"message": _with_report(restore, text)}


def _with_report(restore: Mapping[str, Any], *texts: str) -> str:
    """Join `texts` and the restore pod's notes for the user into one message."""
    report = (restore.get("status") or {}).get("report", "")
    return ". ".join(text.removesuffix(".") for text in (*texts, report) if text)


def _first_member(restore: Mapping[str, Any]) -> str:
    return f"{restore['spec']['name']}-{restore['metadata']['uid'][:5]}"
