"""Fixtures of the console's tests: a real cluster, a connection to it, and accounts with roles."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from inspect import signature
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.contrib.auth.hashers import Argon2PasswordHasher
from django.test import Client as Browser
from playwright.sync_api import Browser as Chromium

from console.cluster_api.client_pool import clients
from console.domain.roles import Role
from console.models import Cluster
from kvserver.client import Client, ClientConfig, Endpoint
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.browser import Visit, running_chromium, sign_in, visit
from tests.console.support.hostile import KEYS
from tests.console.support.serving import ServeProcess
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.console.support.timeouts import TIMEOUTS
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, kinds, program


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run tests against Keydeck, unless they have the marker `also_on_etcd` or `only_on_etcd`."""
    if "server" in metafunc.fixturenames:
        both = kinds(etcd=pytest.mark.system("console"))
        wanted = both if metafunc.definition.get_closest_marker("also_on_etcd") else [KEYDECK]
        if metafunc.definition.get_closest_marker("only_on_etcd"):
            wanted = [pytest.param(ETCD, marks=pytest.mark.system("console"))]
        metafunc.parametrize("server", wanted, indirect=True, scope="session")


@pytest.fixture(scope="session")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], ServerProcess]]:
    """A function that returns a shared member of the given kind, started on first use."""
    with ExitStack() as stack:

        @cache
        def of_kind(kind: str) -> ServerProcess:
            directory = tmp_path_factory.mktemp(kind)
            [server] = stack.enter_context(running_cluster(kind, directory))
            return server

        yield of_kind


@pytest.fixture(scope="session")
def server(
    request: pytest.FixtureRequest, servers: Callable[[str], ServerProcess]
) -> Iterator[ServerProcess]:
    """One member, real etcd or Keydeck."""
    yield servers(request.param)
    clients.close()


@pytest.fixture(scope="session")
def store(server: ServerProcess) -> Iterator[Store]:
    client = server.client()
    yield Store(client)
    client.close()


class QuickArgon2(Argon2PasswordHasher):
    """Argon2 with the lowest possible cost."""

    time_cost = 1
    memory_cost = 8
    parallelism = 1


@pytest.fixture(autouse=True)
def fast_settings(settings) -> None:
    """Makes password hashing and static files fast. Consoles started with `manage.py serve` are not
    affected."""
    settings.PASSWORD_HASHERS = ["tests.console.conftest.QuickArgon2"]
    settings.WHITENOISE_AUTOREFRESH = True


@pytest.fixture(scope="session")
def encryption_key_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys") / "encryption-key"


@pytest.fixture(autouse=True)
def encryption_key(settings, encryption_key_file: Path) -> None:
    """Use a temporary directory for the console's files, so that tests need no data directory."""
    settings.CONSOLE_DIR = encryption_key_file.parent
    settings.ENCRYPTION_KEY_FILE = encryption_key_file


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Increase the console's timeouts, so that pages don't time out on a slow machine."""
    for bound in TIMEOUTS:
        monkeypatch.setattr(f"console.{bound}", CALL_SECONDS_MAX)


@pytest.fixture(autouse=True)
def stopped_cpu_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the length of a page from depending on the speed of the test machine."""
    monkeypatch.setattr("console.domain.values.page_budget.thread_time", lambda: 0.0)


@pytest.fixture
def slow_cpu(stopped_cpu_clock: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the first value of each page use up the page's time."""
    monkeypatch.setattr("console.domain.values.page_budget.thread_time", itertools.count().__next__)


@pytest.fixture(autouse=True)
def tolerate_slow_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the latencies of a busy test machine out of the console's diagnosis."""
    monkeypatch.setattr("console.cluster_api.member_metrics.INTERVALS_KEPT", 2)  # it takes three


@pytest.fixture
def prefix() -> bytes:
    """A key prefix that no other test uses."""
    return f"/t/{uuid.uuid4().hex[:12]}/".encode()


@pytest.fixture
def cluster(db: None, server: ServerProcess) -> Cluster:
    return Cluster.objects.create(
        slug="one", name="one", endpoints=server.client_url, snapshot_directory="one"
    )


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
    """A Chromium for one test module. Playwright runs an event loop in this thread, so it must end
    before asyncio tests run."""
    with running_chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServeProcess]:
    """The console as `manage.py serve` starts it, with a member that holds `KEYS`."""
    process = ServeProcess(tmp_path_factory.mktemp("served") / "data", member=program(KEYDECK))
    process.start()
    fill(process)
    yield process
    process.stop()


def fill(served: ServeProcess) -> None:
    client = Client(ClientConfig((Endpoint.parse(served.client_url),)))
    store = Store(client)
    for key, value in KEYS.items():
        store.put(key, value)
    store.put(b"/app/leased", b"node-7", store.grant_lease(3600))
    client.close()


@pytest.fixture(scope="module")
def served_store(served: ServeProcess) -> Iterator[Store]:
    """Direct access to the cluster of `served`."""
    client = Client(ClientConfig((Endpoint.parse(served.client_url),)))
    yield Store(client)
    client.close()


@pytest.fixture(scope="module")
def signed_in(chromium: Chromium, served: ServeProcess) -> dict[str, object]:
    """The cookies and storage of a signed-in admin. `served` is the module's console."""
    return sign_in(chromium, served.base, served.password or "")


@pytest.fixture
def tab(chromium: Chromium, served: ServeProcess, signed_in: dict[str, object]) -> Iterator[Visit]:
    """A signed-in browser page. The test fails if the page reports an error."""
    with visit(chromium, served.base, storage_state=signed_in) as page_visit:
        yield page_visit
        page_visit.assert_no_errors()


@pytest.fixture
def calls(monkeypatch) -> list[object]:
    """The arguments of the console's calls of `Client.range` during the test."""
    seen: list[object] = []
    real, parameters = Client.range, signature(Client.range)

    def counting(*arguments, **options):
        call = parameters.bind(*arguments, **options)
        call.apply_defaults()
        seen.append(SimpleNamespace(**call.arguments))
        return real(*arguments, **options)

    monkeypatch.setattr(Client, "range", counting)
    return seen
