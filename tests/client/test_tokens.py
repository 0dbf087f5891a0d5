"""Both clients when their auth token is missing or no longer valid."""

from __future__ import annotations

import io
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from kvserver.client import CallFailed, Client, Code, Denied
from kvserver.client.snapshot_download import SnapshotDownload
from kvserver.client.transport import Transport
from tests.support.access.clusters import enable_auth
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds

pytestmark = pytest.mark.integration

SECONDS_MAX = 60.0
"""A timeout that only a hanging test reaches."""


@pytest.fixture(scope="module", params=kinds("3.4", "3.5"))
def server(request, tmp_path_factory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("tokens")
    with running_cluster(request.param, directory, flags=["--bcrypt-cost=4"]) as [member]:
        with member.client() as client:
            enable_auth(client)
        yield member


@pytest.fixture
def root(server: ServerProcess, connect) -> Client:
    return connect(server.client_url, user="root", password="pw")


def invalidate_tokens(server: ServerProcess) -> None:
    """Invalidate the tokens of root, as their expiry or a restart of the member does."""
    with Client(server.client_url, user="root", password="pw") as other:
        other.disable_auth()
        other.enable_auth()


def test_maintenance_calls_renew_the_token(server: ServerProcess, root: Client) -> None:
    root.get("key")
    for call in (root.hash_kv, root.defragment, lambda: root.snapshot(io.BytesIO())):
        invalidate_tokens(server)
        call()


def test_snapshot_download_renews_the_token(server: ServerProcess, root: Client) -> None:
    root.get("key")
    invalidate_tokens(server)
    download = SnapshotDownload(root.transport, server.client_endpoint, SECONDS_MAX)
    assert sum(map(len, download)) == download.total_bytes


def test_maintenance_without_permission_is_denied(server: ServerProcess, connect) -> None:
    for options in ({"user": "rita", "password": "pw"}, {"token": "unknown.1"}, {}):
        with pytest.raises(Denied):
            connect(server.client_url, **options).defragment()


def test_watch_that_resumes_renews_the_token(server: ServerProcess, root: Client) -> None:
    with (
        root.watch("key") as events,
        Client(server.client_url, user="root", password="pw") as other,
    ):
        other.put("key", "before")
        assert events.get(SECONDS_MAX).kv.value == b"before"
        invalidate_tokens(server)
        events._updates._shared.stream.close()  # as if the connection had failed
        other.put("key", "after")
        assert events.get(SECONDS_MAX).kv.value == b"after"


def test_watch_continues_after_the_password_is_set_again(server, root: Client) -> None:
    with root.watch("key") as events:
        root.change_password("root", "pw")  # Keydeck ends the stream
        root.put("key", "after")
        assert events.get(SECONDS_MAX).kv.value == b"after"


def test_new_watch_on_a_stream_with_an_old_token_disturbs_no_other(server, root: Client) -> None:
    with root.watch("first") as first:
        root.put("first", "before")
        assert first.get(SECONDS_MAX).kv.value == b"before"
        invalidate_tokens(server)
        with root.watch("second") as second:
            for key, events in (("second", second), ("first", first)):
                root.put(key, "after")
                assert events.get(SECONDS_MAX).kv.value == b"after"


@pytest.mark.parametrize("refused", ["PutRequest", "LeaseRevokeRequest"])
def test_sign_in_is_repeated_until_the_timeout(root: Client, refused: str, monkeypatch) -> None:
    real, refusals = Transport._call, ["etcdserver: revision of auth store is old"] * 3

    async def call(self, endpoint, method, request, *rest):
        if type(request).__name__ == refused and refusals:
            raise CallFailed(Code.INVALID_ARGUMENT, refusals.pop(), "", was_sent=True)
        return await real(self, endpoint, method, request, *rest)

    monkeypatch.setattr(Transport, "_call", call)
    root.get("leased")
    with root.lease(600) as lease:
        root.put("leased", "", lease=lease.id)
    assert len(refusals) < 3 and root.get("leased") is None


def test_concurrent_calls_share_one_sign_in(server: ServerProcess, root: Client) -> None:
    """A member checks about ten passwords a second, so that many sign-ins would time out."""
    start, tokens = Barrier(16), set()

    def read(_: int) -> None:
        start.wait(SECONDS_MAX)
        root.get("key")
        tokens.add(root.transport.metadata())

    with ThreadPoolExecutor(start.parties) as pool:
        list(pool.map(read, range(start.parties)))
    assert len(tokens) == 1
