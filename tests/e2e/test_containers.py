"""The commands of docs/guides/docker.md, with Docker Compose and Podman.

Each test has its own network, mounts and processes, so it can use the default ports."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.docs.examples import read_examples
from tests.support.kubernetes.image import Builder
from tests.support.members.servers import PROGRAMS
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.tools import compose_programs, system_program

pytestmark = pytest.mark.system("release")

GUIDE = (REPOSITORY / "docs/guides/docker.md").read_text()
COMPOSE_UP, FIRST_STEPS, DOCKER_RUN = (example.code for example in read_examples(GUIDE))
SECONDS_MAX = 900

PODMAN_SETTINGS = """
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""
SETUP = """
await() {
    local end=$((SECONDS + 240))
    until "$@"; do ((SECONDS < end)) || return 1; sleep 1; done
}
docker() {
    if [[ $1 = compose ]]; then docker-compose "${@:2}"; else podman "$@"; fi
}
# Without systemd, Podman doesn't run health checks by itself.
healthy() { for name; do await podman healthcheck run "$name"; done; }
unhealthy() { podman healthcheck run "$1" | grep unhealthy; }

ip link set lo up
mount -t tmpfs none /run
mount -t tmpfs none /dev/shm
mkdir -p /var/lib/containers "$WORK/storage"
mount --bind "$WORK/storage" /var/lib/containers
trap 'podman rm --all --force --time=0' EXIT
podman load --quiet --input "$IMAGE"
podman system service --time=0 "$DOCKER_HOST" &
await test -S /run/podman.sock
"""


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    builder, file = Builder(), tmp_path_factory.mktemp("image") / "image.tar"
    builder.run("buildah", "push", builder.build(), f"docker-archive:{file}:localhost/keydeck")
    return file


def run(image: Path, directory: Path, script: str) -> None:
    system_program("podman")
    (directory / "containers.conf").write_text(PODMAN_SETTINGS)
    (directory / "storage.conf").write_text(
        '[storage]\ndriver = "overlay"\nrunroot = "/run/storage"\ngraphroot = "/var/lib/containers"'
    )
    environment = {
        "PATH": f"{PROGRAMS}:{compose_programs()}:{os.environ['PATH']}:/usr/sbin",
        "CONTAINERS_CONF": str(directory / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(directory / "storage.conf"),
        "DOCKER_HOST": "unix:///run/podman.sock",
        "IMAGE": str(image),
        "WORK": str(directory),
    }
    isolated = [system_program("unshare"), "--net", "--pid", "--mount-proc", "--kill-child"]
    subprocess.run(
        [*isolated, "bash", "-exc", SETUP + script],
        cwd=REPOSITORY,
        env=os.environ | environment,
        stdin=subprocess.DEVNULL,
        timeout=SECONDS_MAX,
        check=True,
    )


def test_compose_starts_a_healthy_cluster_that_keeps_its_data(image: Path, tmp_path: Path) -> None:
    script = f"""
        {COMPOSE_UP}
        healthy keydeck-keydeck-1-1 keydeck-keydeck-2-1 keydeck-keydeck-3-1 keydeck-console-1
        {FIRST_STEPS}
        curl --fail --silent http://127.0.0.1:8000/login | grep "Sign in"
        kvctl user add root:example
        kvctl auth enable

        docker compose down
        docker compose up --detach
        healthy keydeck-keydeck-1-1 keydeck-keydeck-2-1 keydeck-keydeck-3-1 keydeck-console-1
        test -z "$(docker compose logs console | grep 'First start')"
        for port in 2379 2389 2399; do
            await kvctl --endpoints=127.0.0.1:$port --user=root:example get greeting | grep hello
        done

        docker compose stop keydeck-2 keydeck-3
        await unhealthy keydeck-keydeck-1-1
        healthy keydeck-console-1
    """
    run(image, tmp_path, script)


def test_one_container_has_a_member_and_its_console(image: Path, tmp_path: Path) -> None:
    script = f"""
        {DOCKER_RUN}
        healthy keydeck
        docker logs keydeck | grep password
        curl --fail --silent http://127.0.0.1:8000/login | grep "Sign in"
        kvctl put greeting hello
    """
    run(image, tmp_path, script)
