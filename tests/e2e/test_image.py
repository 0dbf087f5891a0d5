"""The container image, built with buildah and started."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvserver.testing.ports import free_port
from tests.support.image import Builder
from tests.support.servers import wait_until

pytestmark = pytest.mark.processes


@pytest.fixture
def builder() -> Builder:
    return Builder()


@pytest.fixture
def container(builder: Builder) -> Iterator[str]:
    name = builder.run("buildah", "from", builder.build())
    yield name
    builder.run("buildah", "rm", name)


def test_container_image_has_all_programs_and_serves_requests(
    builder: Builder, container: str
) -> None:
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
