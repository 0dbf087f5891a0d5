"""A real kube-apiserver that stores its data in Keydeck.

The nodes are simulated by `tests/support/node.py`.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from lightkube import Client, KubeConfig

from tests.support.etcd_binaries import REPOSITORY
from tests.support.ports import free_port
from tests.support.servers import ServerProcess, keydeck_server, running, wait_until
from tests.support.tools import system_program

READY_SECONDS_MAX = 120.0
TOKEN = "admin"
ADMISSION_OFF = "ServiceAccount,StorageObjectInUseProtection"
"""Admission plugins that are disabled because they wait for controllers that don't run here."""
CHART = REPOSITORY / "deploy/chart"


@dataclass
class ControlPlane:
    """A running API server."""

    binaries: Path
    kubeconfig: Path
    client: Client

    def kubectl(self, *arguments: str, text: str | None = None, fails: bool = False) -> str:
        """Run kubectl with `text` as its input and return its output. If `fails` is set, expect a
        failure and return the error output."""
        done = subprocess.run(
            [self.binaries / "kubectl", f"--kubeconfig={self.kubeconfig}", *arguments],
            input=text,
            capture_output=True,
            text=True,
            timeout=READY_SECONDS_MAX,
            check=False,
        )
        assert (done.returncode != 0) == fails, done.stdout + done.stderr
        return done.stderr if fails else done.stdout

    def apply(self, *manifests: dict[str, Any], fails: bool = False) -> str:
        return self.kubectl("apply", "-f", "-", text=yaml.safe_dump_all(manifests), fails=fails)

    def render_chart(self, *values: str) -> str:
        """Render the Helm chart with `values`, which are settings such as
        `console.enabled=true`."""
        command = [str(self.binaries / "helm"), "template", "keydeck", str(CHART), "--include-crds"]
        command += [f"--set={value}" for value in values]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def service_account(self, name: str) -> Path:
        """Return the path of a kubeconfig with the permissions of a service account."""
        config = yaml.safe_load(self.kubeconfig.read_text())
        token = self.kubectl("create", "token", name, "--duration=1h").strip()
        config["users"][0]["user"] = {"token": token}
        place = self.kubeconfig.with_name(f"kubeconfig-{name}")
        place.write_text(yaml.safe_dump(config))
        return place

    @contextmanager
    def controllers(self, *names: str) -> Iterator[None]:
        """Run the named Kubernetes controllers, such as `statefulset-controller`, until the block
        ends."""
        command = [
            str(self.binaries / "kube-controller-manager"),
            f"--kubeconfig={self.kubeconfig}",
            f"--controllers={','.join(names)}",
            "--leader-elect=false",
            f"--secure-port={free_port()}",
            "--bind-address=127.0.0.1",
            f"--cert-dir={self.kubeconfig.parent}/certificates",
        ]
        with (self.kubeconfig.parent / "controllers.log").open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            yield
        finally:
            process.terminate()
            process.wait(60)


@contextmanager
def control_plane(binaries: Path, directory: Path) -> Iterator[ControlPlane]:
    """Run an API server and a new Keydeck member that stores its data."""
    with (
        running(keydeck_server(directory / "storage")) as member,
        api_server(binaries, directory, [member]) as plane,
    ):
        yield plane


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
    plane = ControlPlane(binaries, files["kubeconfig"], client)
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
