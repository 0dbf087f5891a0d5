"""A real kube-apiserver without nodes, which stores its data in Keydeck or etcd."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml
from lightkube import Client, KubeConfig

from kvserver.testing.ports import free_port
from tests.support.members.servers import ServerProcess, wait_until
from tests.support.programs.tools import system_program

READY_SECONDS_MAX = 120.0
TOKEN = "admin"
ADMISSION_OFF = "ServiceAccount,StorageObjectInUseProtection"
"""Admission plugins that are disabled because they wait for controllers that don't run here."""


@dataclass
class ControlPlane:
    """A running API server."""

    binaries: Path
    kubeconfig: Path
    client: Client
    port: int = 0
    """The port on 127.0.0.1, if `api_server` has started it."""

    def kubectl(self, *arguments: str) -> str:
        """Run kubectl and return its output."""
        done = subprocess.run(
            [self.binaries / "kubectl", f"--kubeconfig={self.kubeconfig}", *arguments],
            capture_output=True,
            text=True,
            timeout=READY_SECONDS_MAX,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@contextmanager
def api_server(
    binaries: Path, directory: Path, storage: Sequence[ServerProcess], *flags: str
) -> Iterator[ControlPlane]:
    """Run an API server that stores its data in members that are already running."""
    port = free_port()
    files = _write_files(directory, port)
    command = [
        str(binaries / "kube-apiserver"),
        f"--etcd-servers={','.join(f'http://{member.endpoint}' for member in storage)}",
        f"--secure-port={port}",
        "--bind-address=127.0.0.1",
        "--advertise-address=10.1.2.3",
        "--endpoint-reconciler-type=none",
        f"--cert-dir={directory}/certificates",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={files['key']}",
        f"--service-account-signing-key-file={files['key']}",
        "--service-cluster-ip-range=10.96.0.0/16",
        f"--token-auth-file={files['tokens']}",
        "--authorization-mode=RBAC",
        f"--disable-admission-plugins={ADMISSION_OFF}",
        *flags,
    ]
    log = directory / "apiserver.log"
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    client = Client(KubeConfig.from_file(str(files["kubeconfig"])), field_manager="tests")
    plane = ControlPlane(binaries, files["kubeconfig"], client, port)
    try:
        wait_until(lambda: _is_ready(plane, process, log), READY_SECONDS_MAX, "the API server")
        yield plane
    finally:
        client.close()
        process.kill()  # it would wait a minute for open watches
        process.wait()


def _is_ready(plane: ControlPlane, process: subprocess.Popen[bytes], log: Path) -> bool:
    assert process.poll() is None, log.read_text(errors="replace")[-4000:]
    time.sleep(0.2)
    try:
        return plane.kubectl("get", "--raw", "/readyz") == "ok"
    except AssertionError:
        return False


def _write_files(directory: Path, port: int) -> dict[str, Path]:
    """Write the API server's key, its token file and a kubeconfig."""
    directory.mkdir(parents=True, exist_ok=True)
    key, tokens = directory / "sa.key", directory / "tokens.csv"
    subprocess.run(
        [system_program("openssl"), "genrsa", "-out", key, "2048"], check=True, capture_output=True
    )
    tokens.write_text(f'{TOKEN},admin,1,"system:masters"\n')
    server = {"server": f"https://127.0.0.1:{port}", "insecure-skip-tls-verify": True}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    kubeconfig = directory / "kubeconfig"
    kubeconfig.write_text(yaml.safe_dump(config))
    return {"key": key, "tokens": tokens, "kubeconfig": kubeconfig}
