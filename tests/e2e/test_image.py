"""The container image, built with buildah and started.

Its base comes from Debian's packages instead of a registry.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.etcd_binaries import REPOSITORY
from tests.support.missing import require_root
from tests.support.ports import free_port
from tests.support.servers import wait_until
from tests.support.tools import system_program

pytestmark = pytest.mark.processes

SECONDS_MAX = 900
BASE_OPTIONS = (
    "--variant=apt",
    "--dpkgopt=force-unsafe-io",
    "--include=ca-certificates,python3-venv",
)
"""Options for the base image. It includes the packages that the build would otherwise install
twice."""
CERTIFICATES = "/etc/ssl/certs"


class Builder:
    """Runs buildah with a separate storage directory."""

    def __init__(self, directory: Path) -> None:
        self._environment = {
            **os.environ,
            "BUILDAH_ISOLATION": "chroot",
            "CONTAINERS_STORAGE_CONF": str(directory / "storage.conf"),
        }
        (directory / "storage.conf").write_text(
            f'[storage]\ndriver = "overlay"\nrunroot = "{directory}/run"\n'
            f'graphroot = "{directory}/images"\n'
        )

    def run(self, *command: str) -> str:
        done = subprocess.run(
            command,
            cwd=REPOSITORY,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )
        assert done.returncode == 0, (done.stdout + done.stderr)[-4000:]
        return done.stdout.strip()

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, env=self._environment, stderr=subprocess.DEVNULL)


@pytest.fixture(scope="module")
def builder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Builder]:
    require_root("building an image")
    mmdebstrap, buildah = system_program("mmdebstrap"), system_program("buildah")
    directory = tmp_path_factory.mktemp("image")
    builder = Builder(directory)
    base = directory / "base.tar"
    builder.run(mmdebstrap, "--quiet", *BASE_OPTIONS, "bookworm", str(base))
    scratch = builder.run(buildah, "from", "scratch")
    builder.run(buildah, "add", "--quiet", scratch, str(base), "/")
    builder.run(buildah, "commit", "--quiet", "--rm", scratch, "localhost/debian")
    base.unlink()
    arguments = [
        "--network=host",
        f"--volume={CERTIFICATES}:/certificates:ro",
        "--build-arg=PIP_CERT=/certificates/ca-certificates.crt",
        "--build-arg=BASE=localhost/debian",
        "--build-arg=KEYDECK_COMPILED=0",
    ]
    builder.run("make", "image", "IMAGE=localhost/keydeck:test", f"ARGS={' '.join(arguments)}")
    yield builder
    shutil.rmtree(directory)


def test_container_image_has_all_programs_and_serves_requests(builder: Builder) -> None:
    container = builder.run("buildah", "from", "localhost/keydeck:test")

    def inside(*command: str) -> str:
        return builder.run("buildah", "run", container, "--", *command)

    assert "uid=0(root)" in inside("id")
    assert "uid=65532(keydeck) gid=65532(keydeck)" in inside("id", "keydeck")
    assert "Run" in inside("python", "-m", "kvserver.tools.operator", "--help")
    assert "serve" in inside("keydeck", "--help")
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    flags = [
        "--data-dir=/var/lib/etcd",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        f"--initial-cluster=default={peer}",
    ]
    server = builder.start("buildah", "run", container, "--", "/usr/local/bin/etcd", *flags)
    try:
        health = ("etcdctl", f"--endpoints={client}", "endpoint", "health")

        def is_healthy() -> bool:
            assert server.poll() is None
            try:
                return "is healthy" in inside("sh", "-c", f"{' '.join(health)} 2>&1")
            except AssertionError:
                return False

        wait_until(is_healthy, 120, "the server is healthy")
        inside("etcdctl", f"--endpoints={client}", "put", "a", "1")
        assert inside("etcdctl", f"--endpoints={client}", "get", "a").split() == ["a", "1"]
    finally:
        server.terminate()
        server.wait(60)
