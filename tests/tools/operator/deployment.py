"""An operator with its API server, and a client that writes to its clusters."""

from __future__ import annotations

import ssl
import subprocess
import sys
import threading
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from lightkube.resources.apps_v1 import StatefulSet
from lightkube.resources.core_v1 import Pod, Secret

from kvserver.client import CallFailed, Client, ClientConfig, Endpoint
from kvserver.proto import rpc_pb2
from kvserver.tools.operator.manifests import CLUSTER, VOTER
from kvserver.tools.operator.objects import EtcdBackup, EtcdCluster, EtcdRestore, address_of
from tests.support import node
from tests.support.etcd_binaries import REPOSITORY
from tests.support.kubernetes import ControlPlane
from tests.support.ports import free_port
from tests.support.servers import wait_until

KEYDECK, ETCD37 = "keydeck:test", "etcd:v3.7.5"
SEAWEEDFS = "seaweedfs:test"
SECONDS_MAX = 100.0
KINDS: dict[str, Any] = {
    "etcdcluster": EtcdCluster,
    "etcdbackup": EtcdBackup,
    "etcdrestore": EtcdRestore,
    "pod": Pod,
    "statefulset": StatefulSet,
}


@dataclass
class Kubernetes:
    """A test API server with a node. It starts operators with the permissions of the Helm chart."""

    plane: ControlPlane
    node: node.Node
    directory: Path

    @contextmanager
    def operator(self, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run the operator as a process until the block ends."""
        command = [
            *(sys.executable, "-m", "kvserver.tools.operator"),
            f"--kubeconfig={self.plane.service_account('keydeck-operator')}",
            f"--image={KEYDECK}",
            "--listen=127.0.0.1",
            "--lease-seconds=2",
            f"--metrics-port={free_port()}",
            f"--health-port={free_port()}",
            *flags,
        ]
        with (self.directory / "operator.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=REPOSITORY, stdout=log, stderr=log)
        try:
            yield process
        finally:
            process.terminate()
            process.wait(60)

    def steps(self, cluster: str) -> int:
        """How many steps operators have taken for this cluster."""
        log = (self.directory / "operator.log").read_text(errors="replace")
        return log.count(f'"cluster":"{cluster}"')

    def get(self, kind: str, name: str) -> Any:
        """Read an object directly; kubectl would take as much CPU time as 50 requests."""
        return self.plane.client.get(KINDS[kind], name, namespace="default").to_dict()

    def names(self, kind: str, cluster: str) -> list[str]:
        """Return the names of a cluster's objects of one kind."""
        label = f"keydeck.dev/cluster={cluster}"
        return self.plane.kubectl("get", kind, "-l", label, "-o", "name").split()

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        def is_met() -> bool:
            assert self.node.error is None, self.node.error
            return condition()

        try:
            wait_until(is_met, SECONDS_MAX, what, poll_seconds=0.5)
        except AssertionError:
            log = (self.directory / "operator.log").read_text(errors="replace")
            raise AssertionError(f"{what}\n{log[-5000:]}") from None

    def wait_settled(self, cluster: str, replicas: int) -> Any:
        """Wait until the cluster has all replicas and no step is pending; return its status."""

        def is_settled() -> bool:
            found = self.get("etcdcluster", cluster)
            status = found.get("status", {})
            conditions = {
                condition["type"]: condition["status"] for condition in status.get("conditions", [])
            }
            return (
                status.get("observedGeneration") == found["metadata"]["generation"]
                and status.get("ready") == f"{replicas}/{replicas}"
                and len(status["members"]) == replicas
                and conditions["Progressing"] == "False"
            )

        self.wait(f"{cluster} has {replicas} healthy members", is_settled)
        return self.get("etcdcluster", cluster)["status"]

    def wait_phase(self, kind: str, name: str, phase: str) -> None:
        """Wait until a backup or restore reaches `phase`."""
        self.wait(
            f"{kind} {name}: {phase}",
            lambda: self.get(kind, name).get("status", {}).get("phase") == phase,
        )

    def address(self, pod: str) -> str:
        return address_of(self.plane.client.get(Pod, pod, namespace="default"))

    def serial(self, cluster: str) -> int:
        """Return the serial number of the certificate that a member presents to new connections."""
        (pod,) = self.names("pod", cluster)
        pem = ssl.get_server_certificate((self.address(pod.partition("/")[2]), 2379))
        return x509.load_pem_x509_certificate(pem.encode()).serial_number

    def etcd_client(self, cluster: str, user: str = "", password: str = "") -> Client:
        """Return a client of the members behind the client Service. Raises ValueError if there are
        none."""
        labels = {CLUSTER: cluster, VOTER: "true"}
        pods = self.plane.client.list(Pod, namespace="default", labels=labels)
        secret = self.plane.client.get(Secret, f"{cluster}-client-tls", namespace="default")
        tls = {key: b64decode(value) for key, value in (secret.data or {}).items()}
        addresses = [address for pod in pods if (address := address_of(pod))]
        return Client(
            ClientConfig(
                tuple(Endpoint.parse(f"https://{address}:2379") for address in addresses),
                tls_ca=tls["ca.crt"],
                tls_certificate=tls["tls.crt"],
                tls_key=tls["tls.key"],
                tls_server_name=f"{cluster}-client.default.svc",
                user=user or None,
                password=password or None,
            )
        )

    def run_in(self, pod: str, *command: str) -> str:
        """The output of a command in a member's container."""
        return self.node.run_in(pod, command)


def cluster(name: str, **spec: Any) -> dict[str, Any]:
    return {
        "apiVersion": "keydeck.dev/v1alpha1",
        "kind": "EtcdCluster",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"image": KEYDECK, "storage": {"size": "1Gi"}, **spec},
    }


class Writer:
    """A client that writes new keys through any serving member until it is stopped."""

    def __init__(self, kubernetes: Kubernetes, cluster: str) -> None:
        self._kubernetes = kubernetes
        self._cluster = cluster
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.acknowledged: list[bytes] = []

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def check(self) -> None:
        """Assert that every acknowledged write is stored."""
        assert self.acknowledged
        request = rpc_pb2.RangeRequest(key=b"w/", range_end=b"w0", keys_only=True)
        with closing(self._kubernetes.etcd_client(self._cluster)) as client:
            found = client.read(lambda stubs: stubs.kv.Range, request, 30)
        assert set(self.acknowledged) <= {kv.key for kv in found.kvs}

    def _run(self) -> None:
        number = 0
        while not self._stopped.is_set():
            with (
                suppress(CallFailed, ValueError),  # ValueError: no member is serving
                closing(self._kubernetes.etcd_client(self._cluster)) as client,
            ):
                while not self._stopped.wait(0.02):
                    number += 1
                    key = b"w/%08d" % number
                    put = rpc_pb2.PutRequest(key=key, value=b"x")
                    client.write(lambda stubs: stubs.kv.Put, put, 5)
                    self.acknowledged.append(key)
            self._stopped.wait(0.1)
