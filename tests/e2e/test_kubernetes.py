"""Kubernetes on Keydeck: a real kube-apiserver stores its objects; kubeadm starts it as etcd."""

from __future__ import annotations

import subprocess
import threading
from contextlib import suppress
from pathlib import Path

import grpc
import pytest
import yaml
from lightkube import ApiError, Client
from lightkube.resources.core_v1 import ConfigMap

from kvserver.proto import rpc_pb2 as rpc
from tests.support.kubernetes.apiserver import api_server
from tests.support.members.clusters import Cluster, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, wait_until
from tests.support.programs import restricted
from tests.support.programs.tools import kubernetes_programs

pytestmark = pytest.mark.system("kubernetes")


OBJECTS = 300
SECONDS_MAX = 120.0
KUBEADM = """
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: 10.1.2.3}}
nodeRegistration: {{name: node}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.0
certificatesDir: {place}
etcd: {{local: {{dataDir: /$VOLUME}}}}
"""


@pytest.fixture(scope="module")
def binaries() -> Path:
    return kubernetes_programs()


def config_map(number: int) -> ConfigMap:
    name = f"object-{number:04}"
    found = {"metadata": {"name": name, "namespace": "default"}, "data": {"text": "x" * 1000}}
    return ConfigMap.from_dict(found)  # type: ignore[return-value]


class Watcher:
    """Watches for new objects and records their names until all have appeared."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.names: set[str] = set()
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        for _, found in self._client.watch(ConfigMap, namespace="default"):
            assert found.metadata is not None
            if str(found.metadata.name).startswith("object-"):
                self.names.add(str(found.metadata.name))
            if len(self.names) == OBJECTS:
                return


def test_kubernetes_objects_survive_the_loss_of_a_member(binaries: Path, tmp_path: Path) -> None:
    """Objects are created, watched and listed in pages while the API server compacts the
    history."""
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3) as members:
        storage = [member.process for member in members.members]
        with api_server(binaries, tmp_path, storage, "--etcd-compaction-interval=5s") as plane:
            watcher = Watcher(plane.client)
            for number in range(OBJECTS):
                if number == OBJECTS // 3:
                    members.leader().process.kill()
                create(plane.client, config_map(number))
            pages = plane.client.list(ConfigMap, namespace="default", chunk_size=37)
            names = {str(found.metadata.name) for found in pages if found.metadata}
            assert len([name for name in names if name.startswith("object-")]) == OBJECTS
            watcher.thread.join(SECONDS_MAX)
            assert len(watcher.names) == OBJECTS
            wait_until(lambda: is_compacted(members), SECONDS_MAX, "the apiserver compacts")


def create(client: Client, found: ConfigMap) -> None:
    """Create an object, and retry once if the loss of the leader left the outcome unknown."""
    try:
        client.create(found)
    except ApiError as error:
        if "request timed out" not in str(error):
            raise
        with suppress(ApiError):  # it has been created
            client.create(found)


def is_compacted(members: Cluster) -> bool:
    """Whether revision 2 has been compacted."""
    request = rpc.RangeRequest(key=b"a", revision=2)
    try:
        members.leader().kv.Range(request, timeout=30)
    except grpc.RpcError as error:
        return "has been compacted" in str(error.details())
    return False


def test_keydeck_runs_with_the_etcd_manifest_of_kubeadm(binaries: Path, tmp_path: Path) -> None:
    """Uses the manifest's flags, certificates and probes, in a namespace with the address it
    names."""
    config = tmp_path / "kubeadm.yaml"
    config.write_text(KUBEADM.format(place=tmp_path / "pki"))
    phases = [["certs", name] for name in ("etcd-ca", "etcd-server", "etcd-peer")]
    for phase in (*phases, ["etcd", "local", "--dry-run"]):
        command = [str(binaries / "kubeadm"), "init", "phase", *phase, f"--config={config}"]
        environment = {"KUBEADM_INIT_DRYRUN_DIR": str(tmp_path)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
    manifest = yaml.safe_load(done.stdout[done.stdout.index("apiVersion") :])
    (container,) = manifest["spec"]["containers"]
    program, *flags = container["command"]
    assert program == "etcd"
    address = restricted.Restriction("ip addr add 10.1.2.3/32 dev lo")
    with restricted.restricted(address, ["-m", "kvserver", *flags]) as server:
        server.wait_for("ready to serve client requests")
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            path = container[probe]["httpGet"]["path"]
            assert server.ask(f"http://127.0.0.1:2381{path}")[0] == 200
