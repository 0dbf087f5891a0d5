"""Fixtures of the console's tests: a real cluster, a connection to it, people with roles."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest
from django.contrib.auth.hashers import Argon2PasswordHasher
from django.test import Client as Browser
from hypothesis import HealthCheck
from playwright.sync_api import Browser as Chromium

from console.cluster_api import clients
from console.models import Account, Cluster, ClusterGrant
from console.roles import Role
from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.proto import rpc_pb2
from tests.console.browser import Visit, running_chromium, sign_in, visit
from tests.console.serving import Served
from tests.support.servers import Server, kinds, program, running

CALL_SECONDS_MAX = 30.0
BOUNDS = (
    "cluster_api.events.HISTORY_SECONDS",
    "cluster_api.member_comparison.COMPARISON_SECONDS_MAX",
    "cluster_api.status_poller.STATUS_SECONDS",
    "cluster_api.reader.READ_SECONDS",
    "cluster_api.reader.STATUS_SECONDS",
    "cluster_api.writer.WRITE_SECONDS",
    "keys.views_tree.LEVEL_SECONDS_MAX",
    "maintenance.views_compact.PREVIEW_SECONDS",
    "overview.sampler.LEADER_SECONDS",
    "overview.views.PATIENCE_SECONDS",
    "users.own_access.COUNT_SECONDS_MAX",
)
"""For how long at most a page asks before it says that it could not."""

SLOW_MACHINE = [HealthCheck.too_slow]
"""For `settings` of hypothesis: how fast examples are made says something of the machine only."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Modules that say ON_EVERY_SERVER run against each kind, the others against one: what they
    test is the console's own."""
    if "server" in metafunc.fixturenames:
        wanted = kinds() if getattr(metafunc.module, "ON_EVERY_SERVER", False) else kinds()[-1:]
        metafunc.parametrize("server", wanted, indirect=True, scope="session")


@pytest.fixture(scope="session")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Server]]:
    """One member of each kind that is asked for, kept: modules take turns with them."""
    with ExitStack() as until_the_end:

        @cache
        def of_kind(kind: str) -> Server:
            directory = tmp_path_factory.mktemp(kind)
            [one] = until_the_end.enter_context(running(kind, directory))
            return one

        yield of_kind


@pytest.fixture(scope="session")
def server(request: pytest.FixtureRequest, servers: Callable[[str], Server]) -> Iterator[Server]:
    """One member, real etcd or Keydeck."""
    yield servers(request.param)
    clients.close()


@pytest.fixture(scope="session")
def store(server: Server) -> Iterator[Store]:
    client = server.client()
    yield Store(client)
    client.close()


class QuickArgon2(Argon2PasswordHasher):
    """With the least work there is."""

    time_cost = 1
    memory_cost = 8
    parallelism = 1


@pytest.fixture(autouse=True)
def quick(settings) -> None:
    """Makes password hashing and static files fast. Consoles started with `manage.py serve` are not
    affected."""
    settings.PASSWORD_HASHERS = ["tests.console.conftest.QuickArgon2"]
    settings.WHITENOISE_AUTOREFRESH = True


@pytest.fixture(scope="session")
def encryption_key_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys") / "encryption-key"


@pytest.fixture(autouse=True)
def encryption_key(settings, encryption_key_file: Path) -> None:
    """`manage.py serve` creates it where a console starts; tests need no data directory."""
    settings.ENCRYPTION_KEY_FILE = encryption_key_file


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """However slow the machine is: a page under test shows what its cluster says."""
    for bound in BOUNDS:
        monkeypatch.setattr(f"console.{bound}", CALL_SECONDS_MAX)


@pytest.fixture
def prefix() -> bytes:
    """A part of the keyspace that is this test's own."""
    return f"/t/{uuid.uuid4().hex[:12]}/".encode()


@pytest.fixture
def cluster(db: None, server: Server) -> Cluster:
    return Cluster.objects.create(
        slug="one", name="one", endpoints=server.client_url, snapshot_directory="one"
    )


def make_account(name: str, cluster: Cluster | None = None, role: Role | None = None) -> Account:
    account = Account(username=name, is_admin=role is None and name == "root")
    account.set_unusable_password()  # hashing is tested where people sign in
    account.save()
    if cluster and role:
        ClusterGrant.objects.create(account=account, cluster=cluster, role=role)
    return account


def browser_of(account: Account | None) -> Browser:
    browser = Browser()
    if account:
        browser.force_login(account)
    return browser


@pytest.fixture
def as_viewer(cluster: Cluster) -> Browser:
    return browser_of(make_account("vera", cluster, Role.VIEWER))


@pytest.fixture
def as_editor(cluster: Cluster) -> Browser:
    return browser_of(make_account("eddie", cluster, Role.EDITOR))


@pytest.fixture
def as_admin(cluster: Cluster) -> Browser:
    return browser_of(make_account("root"))


@pytest.fixture(scope="module")
def chromium() -> Iterator[Chromium]:
    """For a module at a time: while Playwright is there a loop runs in this thread, where tests
    of asyncio could not have theirs."""
    with running_chromium() as browser:
        yield browser


KEYS: dict[bytes, bytes] = {
    b"/app/config": b'{"currency": "EUR", "retries": 3, "tags": ["<b>", null, true, 1.50]}',
    b"/app/flags": b"new-checkout: true\nrefunds: false\n",
    b"/hostile/<script>document.title='owned'</script>": b"<img src=x onerror=alert(1)>",
    "/hostile/\u202etxt.exe".encode(): "\u202eright to left".encode(),
    b"/hostile/nul\x00key": b"\x00",
    b"/hostile/\xff\xfe\x80": bytes(range(256)),
    b"/hostile/empty": b"",
    b"/hostile/megabyte": b"0123456789abcdef" * 65536,
    b"/hostile/" + b"long-segment-" * 30: b"x" * 3000,
    b"no-slash": b"plain",
}


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    """The console as `manage.py serve` starts it, with a member that holds `KEYS`."""
    one = Served(tmp_path_factory.mktemp("served") / "data", member=program(kinds()[-1]))
    one.start()
    fill(one)
    yield one
    one.stop()


def fill(served: Served) -> None:
    client = Client(ClientConfig((Endpoint.parse(served.client_url),)))
    store = Store(client)
    for key, value in KEYS.items():
        store.put(key, value)
    store.put(b"/app/leased", b"node-7", store.grant_lease(3600))
    client.close()


@pytest.fixture(scope="module")
def behind(served: Served) -> Iterator[Store]:
    """The cluster of `served`, changed without the console."""
    client = Client(ClientConfig((Endpoint.parse(served.client_url),)))
    yield Store(client)
    client.close()


@pytest.fixture(scope="module")
def signed_in(chromium: Chromium, served: Served) -> dict[str, object]:
    """The cookies and storage of a signed-in admin. `served` is the module's console."""
    return sign_in(chromium, served.base, served.password or "")


@pytest.fixture
def at(chromium: Chromium, served: Served, signed_in: dict[str, object]) -> Iterator[Visit]:
    """A page that nothing may be complained of on."""
    with visit(chromium, served.base, storage_state=signed_in) as one:
        yield one
        one.assert_quiet()


class Store:
    """Changes the cluster without the console."""

    def __init__(self, client: Client) -> None:
        self.client = client

    def put(self, key: bytes, value: bytes, lease: int = 0) -> int:
        request = rpc_pb2.PutRequest(key=key, value=value, lease=lease)
        return self.client.write(lambda s: s.kv.Put, request, CALL_SECONDS_MAX).header.revision

    def put_all(self, pairs: dict[bytes, bytes]) -> int:
        """In one txn."""
        puts = [rpc_pb2.PutRequest(key=key, value=value) for key, value in pairs.items()]
        request = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=put) for put in puts])
        return self.client.write(lambda s: s.kv.Txn, request, CALL_SECONDS_MAX).header.revision

    def delete(self, key: bytes) -> int:
        request = rpc_pb2.DeleteRangeRequest(key=key)
        return self.client.write(
            lambda s: s.kv.DeleteRange, request, CALL_SECONDS_MAX
        ).header.revision

    def get(self, key: bytes):
        answer = self.client.read(
            lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=key), CALL_SECONDS_MAX
        )
        return answer.kvs[0] if answer.kvs else None

    def revision(self) -> int:
        request = rpc_pb2.RangeRequest(key=b"?", count_only=True)
        return self.client.read(lambda s: s.kv.Range, request, CALL_SECONDS_MAX).header.revision

    def raft_index(self) -> int:
        return self.client.read(
            lambda s: s.maintenance.Status, rpc_pb2.StatusRequest(), CALL_SECONDS_MAX
        ).raftIndex

    def grant_lease(self, seconds: int, lease_id: int = 0) -> int:
        request = rpc_pb2.LeaseGrantRequest(TTL=seconds, ID=lease_id)
        return self.client.write(lambda s: s.lease.LeaseGrant, request, CALL_SECONDS_MAX).ID

    def compact(self, revision: int) -> None:
        self.client.write(
            lambda s: s.kv.Compact, rpc_pb2.CompactionRequest(revision=revision), CALL_SECONDS_MAX
        )
