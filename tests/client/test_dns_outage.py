"""Long leases while the member is reachable, but no new connection can be opened.

A deleted Unix socket stands for a name that no longer resolves."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from kvserver.client import Client, Put, stubs
from kvserver.client.sessions import Keeper
from kvserver.client.transport import Transport
from tests.support.members.clusters import cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, ServerProcess, wait_until
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration

SECONDS_MAX = 60.0
"""A timeout that only a hanging test reaches."""
IDLE_USES = 25
"""After this many uses of 0.1 s each, an unused connection has been closed."""


@pytest.fixture
def uses(monkeypatch: pytest.MonkeyPatch) -> list[Transport]:
    """The calls of `keep_connections_open`. Unused connections close after one to two seconds."""
    options = dict(stubs.OPTIONS) | {"grpc.client_idle_timeout_ms": 1000}
    monkeypatch.setattr(stubs, "OPTIONS", tuple(options.items()))
    monkeypatch.setattr("kvserver.client.sessions.KEEP_OPEN_SECONDS", 0.1)
    monkeypatch.setattr("kvserver.tools.kvctl.leases.KEEP_OPEN_SECONDS", 0.1)
    calls: list[Transport] = []
    real = Transport.keep_connections_open
    monkeypatch.setattr(Transport, "keep_connections_open", lambda t: (calls.append(t), real(t)))
    return calls


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ServerProcess]:
    """A member that also listens on the Unix socket `client:0` in its working directory."""
    with cluster_of(tmp_path, KEYDECK_COMMAND, starts=False) as cluster:
        process = cluster[0].process
        process.working_directory = tmp_path
        process.flags = (f"--listen-client-urls={process.client_url},unix://client:0",)
        cluster.start()
        yield process


@pytest.fixture
def name(server: ServerProcess, tmp_path: Path) -> Iterator[Path]:
    """A link to the member's socket, with a path that is short enough for a socket."""
    with TemporaryDirectory() as directory:
        link = Path(directory, "member")
        link.symlink_to(tmp_path / "client:0")
        yield link


def test_lock_with_a_long_ttl_can_still_be_used_and_released(
    name: Path, uses: list[Transport], connect
) -> None:
    etcd = connect(f"unix://{name}", timeout_seconds=10)
    with etcd.lock("lock", ttl_seconds=600) as lock:  # raises LockLost if the check fails
        name.unlink()
        wait_until(lambda: len(uses) > IDLE_USES, SECONDS_MAX, "idle connections are closed")
        assert etcd.txn([lock.guard], [Put("key", "value")]).succeeded


def test_waiter_gets_the_lock(
    server: ServerProcess, name: Path, uses: list[Transport], connect
) -> None:
    etcd = connect(f"unix://{name}", timeout_seconds=10)
    with Client(server.client_url) as other, ThreadPoolExecutor() as threads:
        with other.lock("lock", ttl_seconds=600):
            lock = etcd.lock("lock", ttl_seconds=600)
            acquired = threads.submit(lock.acquire, timeout_seconds=20)
            wait_until(lambda: len(uses) > 10, SECONDS_MAX, "the waiter watches the lock")
            name.unlink()
            wait_until(lambda: len(uses) > 3 * IDLE_USES, SECONDS_MAX, "idle connections close")
        assert acquired.result()
    assert lock.release()


def test_one_job_keeps_the_connection_of_all_leases_and_ends_with_the_last(
    server: ServerProcess, uses: list[Transport]
) -> None:
    with Client(server.client_url, timeout_seconds=SECONDS_MAX) as etcd:
        keeper = etcd.transport.shared(Keeper)
        with etcd.lease(ttl_seconds=600):
            with etcd.lease(ttl_seconds=600), etcd.lease(ttl_seconds=600):
                wait_until(lambda: uses, SECONDS_MAX, "the connection is used")
                assert len(keeper.jobs) == 4
            uses.clear()
            wait_until(lambda: len(uses) > 1, SECONDS_MAX, "the connection is still used")
        wait_until(lambda: not keeper.jobs, SECONDS_MAX, "all jobs end")


def test_kvctl_keep_alive_renews_after_a_long_pause(
    server: ServerProcess, name: Path, uses: list[Transport]
) -> None:
    with Client(server.client_url, timeout_seconds=SECONDS_MAX) as etcd:
        lease = etcd.grant_lease(9).ID
        with ThreadPoolExecutor() as threads:
            command = threads.submit(
                call, f"--endpoints=unix://{name}", "lease", "keep-alive", f"{lease:x}"
            )
            try:
                wait_until(lambda: uses, SECONDS_MAX, "the lease was renewed once")
                name.unlink()
            finally:
                etcd.revoke_lease(lease)
    assert "expired or revoked" in command.result().out
