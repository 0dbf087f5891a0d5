"""The operator as a pod on the node, and a client that writes to its clusters."""

from __future__ import annotations

import threading
import time
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import yaml
from lightkube.resources.core_v1 import Event, PersistentVolumeClaim, Pod, Secret, Service
from lightkube.resources.policy_v1 import PodDisruptionBudget

from kvserver.client import CallFailed, Client, ClientConfig, Endpoint
from kvserver.client.errors import FAILOVER_CODES
from kvserver.operator.manifests import CLUSTER
from kvserver.operator.objects import EtcdBackup, EtcdCluster, EtcdRestore
from kvserver.proto import rpc_pb2
from tests.support.kubernetes.node import KEYDECK, Node
from tests.support.members.servers import wait_until

SECONDS_MAX = 400.0
OPERATOR_NAMESPACE = "operator"
OPERATOR_USER = 1000650000
"""A user ID that the image doesn't know, like those that OpenShift assigns."""
CERTIFICATE_DAYS = 30
WRITE_SECONDS_MAX = 2.0
KINDS: dict[str, Any] = {
    "etcdcluster": EtcdCluster,
    "etcdbackup": EtcdBackup,
    "etcdrestore": EtcdRestore,
    "event": Event,
    "pdb": PodDisruptionBudget,
    "pod": Pod,
    "pvc": PersistentVolumeClaim,
    "secret": Secret,
    "service": Service,
}


@dataclass
class Kubernetes:
    """A node on which the operator runs. All methods refer to the namespace `default`."""

    node: Node

    def get(self, kind: str, name: str) -> Any:
        return self.node.client.get(KINDS[kind], name).to_dict()

    def all(self, kind: str, cluster: str = "") -> list[Any]:
        """Return the objects of one kind, or only those that belong to `cluster`."""
        labels = {CLUSTER: cluster} if cluster else {}
        return [found.to_dict() for found in self.node.client.list(KINDS[kind], labels=labels)]

    def names(self, kind: str, cluster: str = "") -> list[str]:
        return [found["metadata"]["name"] for found in self.all(kind, cluster)]

    def status(self, cluster: str) -> Any:
        return self.get("etcdcluster", cluster).get("status", {})

    def condition(self, cluster: str, kind: str) -> Any:
        """Return one of a cluster's conditions; an empty one if the cluster doesn't have it."""
        conditions = self.status(cluster).get("conditions", [])
        empty = {"status": "", "message": ""}
        return next((found for found in conditions if found["type"] == kind), empty)

    def secret(self, name: str) -> dict[str, bytes]:
        return {key: b64decode(value) for key, value in self.get("secret", name)["data"].items()}

    def run_in(self, pod: str, *command: str) -> str:
        """The output of a command in a pod."""
        return self.node.kubectl("exec", pod, "--", *command)

    def data_directory(self, claim: str) -> Path:
        """Return the path, outside of the node, of the data directory on a member's volume."""
        found = self.get("pvc", claim)
        number = found["spec"]["volumeName"].removeprefix("local-")
        name = f"{claim}.{found['metadata']['namespace']}"
        return self.node.directory / f"lib/volumes/{number}" / name

    # Waiting

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        try:
            wait_until(condition, SECONDS_MAX, what, poll_seconds=0.5)
        except AssertionError as error:
            objects = self.node.kubectl("get", "pods,ec,etcdbackups,etcdrestores", "-A", "-owide")
            raise AssertionError(f"{error}\n{objects}\n{self.operator_log()[-5000:]}") from None

    def wait_settled(self, cluster: str, replicas: int) -> Any:
        """Wait until the cluster has all replicas, the Service leads to them, and no step is
        pending. Return its status."""
        status: Any = None

        def is_settled() -> bool:
            nonlocal status
            found = self.get("etcdcluster", cluster)
            status = found.get("status", {})
            conditions = {each["type"]: each["status"] for each in status.get("conditions", [])}
            return (
                status.get("observedGeneration") == found["metadata"]["generation"]
                and status.get("ready") == f"{replicas}/{replicas}"
                and len(status["members"]) == replicas
                and conditions["Progressing"] == "False"
                and self.serving(cluster) == {member["name"] for member in status["members"]}
            )

        self.wait(f"{cluster} has {replicas} healthy members", is_settled)
        return status

    def wait_phase(self, kind: str, name: str, phase: str) -> None:
        """Wait until a backup or restore reaches `phase`."""
        self.wait(
            f"{kind} {name}: {phase}",
            lambda: self.get(kind, name).get("status", {}).get("phase") == phase,
        )

    def serving(self, cluster: str) -> set[str]:
        """Return the names of the ready pods that the client Service selects."""
        selector = self.get("service", f"{cluster}-client")["spec"]["selector"]
        return {
            pod["metadata"]["name"]
            for pod in self.all("pod", cluster)
            if selector.items() <= pod["metadata"]["labels"].items()
            and "deletionTimestamp" not in pod["metadata"]
            and ("Ready", "True")
            in ((each["type"], each["status"]) for each in pod["status"].get("conditions", []))
        }

    # The operator

    def operator_log(self) -> str:
        """Return the log of the operator's current and previous container."""
        files = (self.node.directory / "log/pods").glob(f"{OPERATOR_NAMESPACE}_*/operator/*.log")
        return "".join(file.read_text(errors="replace") for file in sorted(files))

    def kill_operator(self) -> None:
        (pod,) = self.node.client.list(Pod, namespace=OPERATOR_NAMESPACE)
        self.kill_container(pod.to_dict()["metadata"]["name"], OPERATOR_NAMESPACE)

    def kill_container(self, pod: str, namespace: str = "default", signal: str = "KILL") -> None:
        """Send a signal to a pod's only container as soon as it runs. kubelet restarts it."""

        def is_killed() -> bool:
            status = self.node.client.get(Pod, pod, namespace=namespace).to_dict()["status"]
            identifier = status["containerStatuses"][0]["containerID"].removeprefix("containerd://")
            kill = f"ctr --namespace=k8s.io tasks kill --signal={signal} {identifier}"
            return self.node.run("sh", "-c", f"{kill} || echo failed") == ""

        self.wait(f"{pod} is killed", is_killed)

    # Clients

    def port(self, kind: str, name: str, port: int) -> int:
        """Return a port on 127.0.0.1 that leads to a pod or a Service."""
        found = self.get(kind, name)
        address = found["status"]["podIP"] if kind == "pod" else found["spec"]["clusterIP"]
        return self.node.forward(address, port)

    def etcd_client(
        self, cluster: str, user: str = "", password: str = "", *, pod: str = ""
    ) -> Client:
        """Return a client of the cluster's Service, or of one pod. It has already connected."""
        target = ("pod", pod) if pod else ("service", f"{cluster}-client")
        tls = self.secret(f"{cluster}-client-tls")
        client = Client(
            ClientConfig(
                (Endpoint("127.0.0.1", self.port(*target, 2379), True),),
                tls_ca=tls["ca.crt"],
                tls_certificate=tls["tls.crt"],
                tls_key=tls["tls.key"],
                tls_server_name=f"{cluster}-client.default.svc",
                user=user or None,
                password=password or None,
            )
        )

        self.retry(f"{target[1]} responds", lambda: _connect(client))
        return client

    def read(self, cluster: str, select_method: Any, request: Any, **options: str) -> Any:
        """Return the response to a read. `options` are those of `etcd_client`."""
        with closing(self.etcd_client(cluster, **options)) as client:
            return self.retry("a read", lambda: client.read(select_method, request, 30))

    def put(self, cluster: str, key: bytes, value: bytes, **options: str) -> None:
        """Write a key through the Service. It may be written more than once."""
        request = rpc_pb2.PutRequest(key=key, value=value)
        with closing(self.etcd_client(cluster, **options)) as client:
            self.retry("a write", lambda: client.write(lambda stubs: stubs.kv.Put, request, 30))

    def retry(self, what: str, call: Callable[[], Any]) -> Any:
        """Return the result of a call, repeating it while the cluster is unavailable."""
        results = []

        def has_result() -> bool:
            try:
                results.append(call())
            except CallFailed as error:
                if error.code not in FAILOVER_CODES:
                    raise
            return bool(results)

        self.wait(what, has_result)
        return results[0]


def _connect(client: Client) -> None:
    """Raise `CallFailed` if no member responds, for example because kube-proxy doesn't have the
    Service's rules yet."""
    try:
        client.read(lambda stubs: stubs.maintenance.Status, rpc_pb2.StatusRequest(), 10)
    except CallFailed as error:
        if error.code in FAILOVER_CODES:
            raise


@contextmanager
def running_operator(node: Node) -> Iterator[Kubernetes]:
    """Run the chart's operator. Afterwards, delete it and all objects in `default`."""
    place = f"--namespace={OPERATOR_NAMESPACE}"
    values = f"--set=image={KEYDECK},userId={OPERATOR_USER}"
    chart = node.helm("template", "keydeck", "deploy/chart", "--include-crds", place, values)
    objects = [found for found in yaml.safe_load_all(chart) if found]
    (pod,) = (found["spec"]["template"] for found in objects if found["kind"] == "Deployment")
    (container,) = pod["spec"]["containers"]
    container["args"] = [*container.get("args", []), f"--certificate-days={CERTIFICATE_DAYS}"]
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": OPERATOR_NAMESPACE}}
    node.apply(namespace, *objects)
    try:
        node.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=5m")
        yield Kubernetes(node)
    finally:
        node.kubectl("delete", "-f", "-", text=yaml.safe_dump_all(objects))
        node.kubectl("delete", "pods", "--all", "--now", place)
        node.kubectl("delete", "pods,persistentvolumeclaims,secrets", "--all", "--now")


def object_of(kind: str, name: str, spec: Any, version: str = "keydeck.dev/v1alpha1") -> Any:
    metadata = {"name": name, "namespace": "default"}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}


def cluster(name: str, **spec: Any) -> Any:
    return object_of("EtcdCluster", name, {"image": KEYDECK, "storage": {"size": "1Gi"}, **spec})


def secret(name: str, for_cluster: str, **content: str) -> Any:
    metadata = {"name": name, "namespace": "default", "labels": {CLUSTER: for_cluster}}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": content}


def member_ids(status: Any) -> set[str]:
    return {member["id"] for member in status["members"]}


class Writer:
    """A client that writes new keys through a cluster's Service until it is stopped. It has one
    connection, and opens another after each failure."""

    def __init__(self, kubernetes: Kubernetes, cluster: str, user: str, password: str) -> None:
        self._kubernetes = kubernetes
        self._login = {"user": user, "password": password}
        self._cluster = cluster
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.acknowledged: dict[bytes, float] = {}
        """The monotonic time at which each key was acknowledged."""

    def __enter__(self) -> Writer:
        with closing(self._kubernetes.etcd_client(self._cluster, **self._login)) as client:
            self._config = client.config
        self._thread.start()
        self.wait_for_write()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def wait_for_write(self) -> None:
        before = len(self.acknowledged)
        self._kubernetes.wait("a write succeeds", lambda: len(self.acknowledged) > before)

    def longest_interruption(self, since: float) -> float:
        """The longest time between two acknowledgments that ended after `since`, in seconds."""
        times = list(self.acknowledged.values())
        return max(end - start for start, end in pairwise(times) if end > since)

    def check(self) -> None:
        """Assert that each member stores every acknowledged write."""
        expected = set(self.acknowledged)
        request = rpc_pb2.RangeRequest(key=b"w/", range_end=b"w0", keys_only=True)
        for member in self._kubernetes.status(self._cluster)["members"]:
            name = member["name"]
            found = self._kubernetes.read(
                self._cluster, lambda s: s.kv.Range, request, pod=name, **self._login
            )
            assert expected <= {kv.key for kv in found.kvs}, name

    def _run(self) -> None:
        keys = (b"w/%08d" % number for number in count())
        while not self._stopped.wait(0.05):
            with suppress(CallFailed), closing(Client(self._config)) as client:
                while not self._stopped.wait(0.05):
                    put = rpc_pb2.PutRequest(key=next(keys), value=b"x")
                    client.write(lambda stubs: stubs.kv.Put, put, WRITE_SECONDS_MAX)
                    self.acknowledged[put.key] = time.monotonic()
