"""A cluster's objects in Kubernetes, read and changed through the API server.

Every method raises lightkube's `ApiError` for an unexpected response.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Collection, Mapping
from typing import Any

from lightkube import ApiError, Client
from lightkube.codecs import from_dict
from lightkube.generic_resource import create_namespaced_resource
from lightkube.resources.core_v1 import ConfigMap, Event, Node, PersistentVolumeClaim, Pod, Secret
from lightkube.types import PatchType

from kvserver.platform.clock import Clock, utc
from kvserver.tools.operator.manifests import (
    CLUSTER,
    FORCED,
    JOINED,
    LAST_IMAGE,
    RETIRED,
    REVISION,
    VOTER,
    Manifest,
)
from kvserver.tools.operator.spec import ClusterSpec
from kvserver.tools.operator.state import Instance
from kvserver.tools.operator.state import Pod as PodState

GROUP, VERSION = "keydeck.dev", "v1alpha1"
EtcdCluster = create_namespaced_resource(GROUP, VERSION, "EtcdCluster", "etcdclusters")
EtcdBackup = create_namespaced_resource(GROUP, VERSION, "EtcdBackup", "etcdbackups")
EtcdRestore = create_namespaced_resource(GROUP, VERSION, "EtcdRestore", "etcdrestores")
Certificate = create_namespaced_resource("cert-manager.io", "v1", "Certificate", "certificates")

FIELD_MANAGER = "keydeck-operator"
NOT_FOUND, CONFLICT = 404, 409


class Objects:
    """Reads and changes the Kubernetes objects of one namespace."""

    def __init__(self, client: Client, namespace: str, clock: Clock) -> None:
        self._client = client
        self._namespace = namespace
        self._clock = clock

    # Reading

    def pods(self, spec: ClusterSpec) -> dict[str, Pod]:
        found = self._client.list(Pod, namespace=self._namespace, labels={CLUSTER: spec.name})
        return {str(pod.metadata.name): pod for pod in found if pod.metadata}

    def volumes(self, spec: ClusterSpec) -> dict[str, Any]:
        """Return the PersistentVolumeClaims by member name. With ephemeral storage, ConfigMaps
        stand in for the claims."""
        kind: Any = PersistentVolumeClaim if spec.is_durable else ConfigMap
        found = self._client.list(kind, namespace=self._namespace, labels={CLUSTER: spec.name})
        return {str(volume.metadata.name): volume for volume in found if volume.metadata}

    def secret(self, name: str) -> dict[str, bytes]:
        """The content of a Secret; empty if there is none."""
        found = self.find(Secret, name)
        content = {} if found is None else found.data or {}
        return {key: b64decode(value) for key, value in content.items()}

    def find(self, kind: Any, name: str) -> Any | None:
        try:
            return self._client.get(kind, name, namespace=self._namespace)
        except ApiError as error:
            if error.status.code == NOT_FOUND:
                return None
            raise

    def list(self, kind: Any, labels: Mapping[str, str] | None = None) -> list[Any]:
        return list(self._client.list(kind, namespace=self._namespace, labels=dict(labels or {})))

    def is_node_gone(self, name: str) -> bool:
        """Whether the node has been deleted; False if the operator may not read nodes."""
        try:
            self._client.get(Node, name)
        except ApiError as error:
            return bool(error.status.code == NOT_FOUND)
        return False

    # Changing

    def create(self, manifest: Manifest) -> None:
        """Create an object unless one with the same name exists."""
        try:
            resource: Any = from_dict(manifest)
            self._client.create(resource)
        except ApiError as error:
            if error.status.code != CONFLICT:
                raise

    def apply(self, manifest: Manifest) -> None:
        resource: Any = from_dict(manifest)
        self._client.apply(resource, force=True)

    def delete(self, kind: Any, name: str) -> None:
        try:
            self._client.delete(kind, name, namespace=self._namespace)
        except ApiError as error:
            if error.status.code != NOT_FOUND:
                raise

    def delete_volume(self, spec: ClusterSpec, name: str) -> None:
        self.delete(PersistentVolumeClaim if spec.is_durable else ConfigMap, name)

    def label_volume(self, spec: ClusterSpec, name: str, labels: Mapping[str, str]) -> None:
        kind = PersistentVolumeClaim if spec.is_durable else ConfigMap
        self._client.set(kind, name, namespace=self._namespace, labels=dict(labels))

    def note_image(self, spec: ClusterSpec, name: str) -> None:
        """Annotate the volume of the member `name` with the member's current container image."""
        kind = PersistentVolumeClaim if spec.is_durable else ConfigMap
        annotations = {LAST_IMAGE: spec.image}
        self._client.set(kind, name, namespace=self._namespace, annotations=annotations)

    def resize_volume(self, name: str, size: str) -> None:
        patch = {"spec": {"resources": {"requests": {"storage": size}}}}
        self._client.patch(PersistentVolumeClaim, name, patch, namespace=self._namespace)

    def label_pod(self, name: str, labels: Mapping[str, str | None]) -> None:
        wanted: Any = dict(labels)
        self._client.set(Pod, name, namespace=self._namespace, labels=wanted)

    def set_status(self, kind: Any, name: str, status: Manifest) -> None:
        self._client.patch(
            kind.Status,
            name,
            {"status": status},
            namespace=self._namespace,
            patch_type=PatchType.MERGE,
        )

    def record_event(self, about: Mapping[str, Any], reason: str, message: str, kind: str) -> None:
        """Record an event for `kubectl describe`. `kind` is Normal or Warning."""
        meta = about["metadata"]
        now = utc(self._clock.wall()).strftime("%Y-%m-%dT%H:%M:%SZ")
        event = {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"generateName": f"{meta['name']}-", "namespace": self._namespace},
            "involvedObject": {
                "apiVersion": about["apiVersion"],
                "kind": about["kind"],
                "name": meta["name"],
                "namespace": self._namespace,
                "uid": meta["uid"],
            },
            "reason": reason,
            "message": message[:1024],
            "type": kind,
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
            "source": {"component": FIELD_MANAGER},
        }
        resource: Any = Event.from_dict(event)
        self._client.create(resource)


def instances(
    spec: ClusterSpec,
    pods: Mapping[str, Pod],
    volumes: Mapping[str, Any],
    stranded: Collection[str] = (),
) -> tuple[Instance, ...]:
    """Combine pods and volumes into one `Instance` per member. `stranded` names the members whose
    volume is on a deleted node."""
    found = []
    for name in sorted({*pods, *volumes}):
        pod, volume = pods.get(name), volumes.get(name)
        meta = volume.metadata if volume is not None else None
        labels = (meta.labels if meta is not None else None) or {}
        has_volume = meta is not None and meta.deletionTimestamp is None
        has_joined = JOINED in labels
        found.append(
            Instance(
                name=name,
                created=meta.creationTimestamp.timestamp() if meta is not None else 0.0,
                has_data=has_volume
                and name not in stranded
                and (spec.is_durable or pod is not None or not has_joined),
                has_volume=has_volume,
                has_run=LAST_IMAGE in ((meta.annotations if meta is not None else None) or {}),
                has_joined=has_joined or meta is None,
                is_retired=RETIRED in labels,
                pod=None if pod is None else _pod_state(pod),
            )
        )
    return tuple(found)


def _pod_state(pod: Pod) -> PodState:
    meta, status = pod.metadata, pod.status
    assert meta is not None
    annotations = meta.annotations or {}
    conditions = (status.conditions if status is not None else None) or []
    return PodState(
        revision=annotations.get(REVISION, ""),
        is_ready=any(
            condition.type == "Ready" and condition.status == "True" for condition in conditions
        ),
        is_terminating=meta.deletionTimestamp is not None,
        forces_new_cluster=FORCED in annotations,
    )


def is_ready(pod: Pod) -> bool:
    """Whether the pod passes its readiness probe and isn't terminating."""
    state = _pod_state(pod)
    return state.is_ready and not state.is_terminating


def is_unschedulable(pod: Pod) -> bool:
    """Whether no node can run the pod, for example because its volume is on a deleted node."""
    conditions = (pod.status.conditions if pod.status is not None else None) or []
    return any(
        condition.type == "PodScheduled" and condition.status == "False" for condition in conditions
    )


def address_of(pod: Pod) -> str:
    """Return the pod's IP address, or "" if it has none or is terminating."""
    if pod.metadata is None or pod.metadata.deletionTimestamp is not None or pod.status is None:
        return ""
    return pod.status.podIP or ""


def is_voter(pod: Pod) -> bool:
    """Whether the pod has the voter label and thus receives client traffic."""
    return VOTER in ((pod.metadata.labels if pod.metadata else None) or {})
