"""An API server in memory, with the methods of lightkube's client that the operator calls."""

from __future__ import annotations

import json
import uuid
from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from lightkube import ApiError
from lightkube.codecs import from_dict
from lightkube.models.meta_v1 import Status
from lightkube.resources.core_v1 import Pod

from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.operator import manifests
from kvserver.operator.controller import ClusterLoop, NamespaceLoop
from kvserver.operator.objects import Objects
from kvserver.operator.reconciler import Settings
from kvserver.operator.spec import ClusterSpec
from kvserver.platform.clock import SystemClock

SETTINGS = Settings("tools", 3600.0)
VERSIONS = {"Etcd": "keydeck.dev/v1alpha1", "PodD": "policy/v1"}
TARGET = {"persistentVolumeClaim": "backups"}
RESTORED_ID = "5eed"
HEALTHY = {
    "clusterID": "1d",
    "readyReplicas": 1,
    "members": [{"name": "m", "healthy": True, "learner": False}],
}


class FakeApi:
    """The objects of the namespace `n`. It has no validation, defaults or controllers."""

    def __init__(self) -> None:
        self.stored: dict[tuple[str, str], Any] = {}
        self.writes_left = -1
        """The number of changes that succeed before one fails; negative for no failure."""
        self.rejected: dict[str, int] = {}
        """The HTTP status with which to reject new objects, by the beginning of their name."""
        self.rejected_cpu = ""
        """A request of CPU that is forbidden, with the message `cpu_rejection`."""
        self.cpu_rejection = "below the minimum cpu usage"
        self.allows_eviction = True
        self.objects = Objects(self._client, "n", SystemClock())

    @property
    def _client(self) -> Any:
        return self

    # For tests

    def add(self, kind: str, name: str, labels: Mapping[str, str] = {}, **fields: Any) -> Any:
        metadata = {"name": name, "namespace": "n", "labels": dict(labels)}
        version = VERSIONS.get(kind[:4], "v1")
        self.create(
            from_dict({"apiVersion": version, "kind": kind, "metadata": metadata, **fields})
        )
        return self.stored[kind, name]

    def add_cluster(self, name: str, status: Any = None, **spec: Any) -> ClusterSpec:
        cluster = self.add("EtcdCluster", name, spec={"image": "i", **spec}, status=status or {})
        return ClusterSpec.parse(cluster, SETTINGS.tools_image)

    def add_volume(self, spec: ClusterSpec, name: str) -> None:
        self.objects.create(manifests.volume(spec, name))

    def add_member(self, spec: ClusterSpec, name: str) -> Any:
        """Add the volume of a member that has run with `spec`, and return it."""
        self.add_volume(spec, name)
        volume = self.stored["PersistentVolumeClaim", name]
        volume["spec"]["volumeName"] = f"disk-of-{name}"
        noted = {manifests.LAST_IMAGE: spec.image, manifests.LAST_SETTINGS: spec.settings}
        _merge(volume["metadata"], {"labels": {manifests.JOINED: "true"}, "annotations": noted})
        return volume

    def condition(self, cluster: str, kind: str) -> Any:
        conditions = self.status("EtcdCluster", cluster)["conditions"]
        return next(found for found in conditions if found["type"] == kind)

    def names(self, kind: str) -> Any:
        return sorted(name for other, name in self.stored if other == kind)

    def status(self, kind: str, name: str) -> Any:
        return self.stored[kind, name].get("status", {})

    def reconcile_requests(self) -> None:
        NamespaceLoop(self._client, "n", SETTINGS, SystemClock(), NULL_LOGGER).work()

    def reconcile_cluster(self, name: str, log: Logger = NULL_LOGGER) -> None:
        ClusterLoop(self._client, "n", name, SETTINGS, SystemClock(), log).run_once()

    def finish_pods(self, hash: int = 0xABC) -> None:
        """Let the pods of backups and restores succeed."""
        found = {"hash": hash, "revision": 9, "totalKey": 2, "totalSize": 4096}
        container = {"image": "i", "imageID": "", "ready": False, "restartCount": 0}
        for name in self.names("Pod"):
            if name.startswith(("etcdbackup-", "etcdrestore-")):
                is_backup = name.startswith("etcdbackup-")
                restored = {"clusterID": RESTORED_ID}
                more = {"file": "manual/b/snapshots/1.db"} if is_backup else restored
                container["name"] = name.partition("-")[0].removeprefix("etcd")
                state = {"terminated": {"exitCode": 0, "message": json.dumps(found | more)}}
                status = {"phase": "Succeeded", "containerStatuses": [container | {"state": state}]}
                self.stored["Pod", name]["status"] = status

    def inject_sidecar(self, name: str, **ended: Any) -> Any:
        """Change a pod as webhooks do, and return it. With `ended`, its own container has ended."""
        pod = self.stored["Pod", name]
        (own,) = pod["spec"]["containers"]
        pod["spec"]["containers"] = [{"name": "proxy", "image": "p"}, own | {"image": "mirror/i"}]
        running = {"running": {"startedAt": "2020-01-01T00:00:00Z"}}
        states = {"proxy": running, own["name"]: {"terminated": ended} if ended else running}
        common = {"image": "i", "imageID": "", "ready": False, "restartCount": 0}
        statuses = [common | {"name": key, "state": state} for key, state in states.items()]
        pod["status"] |= {"phase": "Running", "containerStatuses": statuses}
        return pod

    # For the operator

    def log(self, name: str, container: str = "", **_: Any) -> Any:
        return ["etcd Version: 3.7.5"] if container == "etcd" else []

    def get(self, kind: Any, name: str, namespace: str = "") -> Any:
        return from_dict(deepcopy(self._find(kind, name)))

    def list(self, kind: Any, namespace: str, labels: Mapping[str, str]) -> Any:
        found = [self.get(kind, name) for name in self.names(kind.__name__)]
        return [item for item in found if labels.items() <= (item.metadata.labels or {}).items()]

    def create(self, resource: Any, dry_run: bool = False, name: str = "", **_: Any) -> Any:
        if isinstance(resource, Pod.Eviction):
            if not self.allows_eviction:
                raise _error(429, "it would violate the disruption budget")
            return self.delete(Pod, name)
        self._count_write()
        new = deepcopy(resource.to_dict())
        meta = new["metadata"]
        meta |= {"uid": str(uuid.uuid4()), "creationTimestamp": "2020-01-01T00:00:00Z"}
        meta["resourceVersion"] = "1"
        key = (type(resource).__name__, meta.setdefault("name", meta["uid"]))
        for prefix, code in self.rejected.items():
            if key[1].startswith(prefix):
                raise _error(code, f"{prefix} is rejected")
        if key in self.stored:
            raise _error(409, "already exists")
        if key[0] == "Pod":
            if f'"cpu": "{self.rejected_cpu}"' in json.dumps(new):
                raise _error(403, self.cpu_rejection)
            new.setdefault("status", {"phase": "Pending"})
        if key[0] == "EtcdCluster":
            tolerations = new["spec"].get("podTemplate", {}).get("tolerations", [])
            for fields in (new["spec"].get("storage", {}), *tolerations):
                fields.pop("unknown", None)  # as the API server prunes it
        if not dry_run:
            self.stored[key] = new
        return from_dict(deepcopy(new))

    def apply(self, resource: Any, force: bool) -> None:
        if (type(resource).__name__, resource.metadata.name) not in self.stored:
            self.create(resource)
        stored = self._find(type(resource), resource.metadata.name)["metadata"]
        if resource.metadata.resourceVersion not in (None, stored["resourceVersion"]):
            raise _error(409, "the object has been modified")
        self.patch(type(resource), resource.metadata.name, resource.to_dict())

    def patch(self, kind: Any, name: str, changes: Any, **_: Any) -> None:
        self._count_write()
        _merge(self._find(kind, name), deepcopy(changes))

    def delete(self, kind: Any, name: str, **_: Any) -> None:
        self._count_write()
        self._find(kind, name)
        del self.stored[kind.__name__, name]

    def _find(self, kind: Any, name: str) -> Any:
        try:
            return self.stored[kind.__name__.removesuffix("Status"), name]
        except KeyError:
            raise _error(404, "not found") from None

    def _count_write(self) -> None:
        self.writes_left -= 1
        if self.writes_left == -1:
            raise _error(503, "unavailable")


def _merge(target: Any, changes: Any) -> None:
    for key, value in changes.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict):
            _merge(target.setdefault(key, {}), value)
        else:
            target[key] = value


def _error(code: int, message: str) -> ApiError:
    return ApiError(status=Status(code=code, message=message))
