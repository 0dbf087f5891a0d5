"""The operator finds its objects even if the API server drops or rejects its watches."""

from __future__ import annotations

import json
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest
from lightkube import Client, KubeConfig
from lightkube.config.models import Cluster, User

from kvserver.observability.logs import NULL_LOGGER
from kvserver.operator import controller, watches
from kvserver.operator.manifests import MANAGED
from kvserver.platform.clock import SystemClock
from tests.operator.fake_api import SETTINGS
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.integration

PLURALS = ("etcdclusters", "etcdbackups", "etcdrestores", "pods")
SECONDS_MAX = 60


def object_of(plural: str) -> dict:
    """The only object of a kind. Its namespace is named after the kind."""
    return {"metadata": {"name": "x", "namespace": plural, "resourceVersion": "1"}}


class Api(ThreadingHTTPServer):
    """An API server whose watches stay open until the client closes them."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Requests)
        self.watch_status = 200
        self.watch_body = b""
        self.reports_objects = False
        """Whether a new watch reports the existing object."""
        self.broken_lists: set[str] = set()
        self.selectors: dict[str, str | None] = {}
        self.opened: list[str] = []
        self.closed: list[str] = []


class Requests(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Api

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        plural = url.path.rpartition("/")[2]
        if "watch" in query:
            self.server.selectors[plural] = query.get("labelSelector")
            self.watch(plural)
            return
        listing = json.dumps({"metadata": {}, "items": [object_of(plural)]}).encode()
        body = b"<html>" if plural in self.server.broken_lists else listing
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def watch(self, plural: str) -> None:
        body = self.server.watch_body
        if self.server.reports_objects:
            body = json.dumps({"type": "ADDED", "object": object_of(plural)}).encode() + b"\n"
        self.server.opened.append(plural)
        self.close_connection = True
        with suppress(ConnectionError):
            self.send_response(self.server.watch_status)
            self.end_headers()
            self.wfile.write(body)
            self.rfile.read()
        self.server.closed.append(plural)

    def log_message(self, *_: object) -> None:
        pass


class Noticing(controller.Controller):
    """Records the namespaces in which it would start to reconcile."""

    def __init__(self, client: Client) -> None:
        super().__init__(client, SETTINGS, SystemClock(), NULL_LOGGER)
        self.noticed: set[str] = set()

    def changed(self, namespace: str, name: str) -> None:
        self.noticed.add(namespace)

    def backups_changed(self, namespace: str) -> None:
        self.noticed.add(namespace)


@pytest.fixture
def api(monkeypatch):
    monkeypatch.setattr(watches, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(controller, "LIST_SECONDS", 3600)
    with Api() as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield server
        server.shutdown()


@contextmanager
def operating(api: Api, namespaces=("*",)):
    # Without `insecure`, each client would load the system's CAs.
    cluster = Cluster(server=f"http://127.0.0.1:{api.server_port}", insecure=True)
    stopped = threading.Event()
    with Client(KubeConfig.from_one(cluster=cluster, user=User(token="fake"))) as client:
        operator = Noticing(client)
        thread = threading.Thread(target=operator.run, args=(namespaces, stopped))
        thread.start()
        try:
            yield operator
        finally:
            stopped.set()
            thread.join()


@pytest.fixture
def short_watches(monkeypatch) -> None:
    monkeypatch.setattr(watches, "WATCH_SECONDS", 0.3)


def test_silent_watches_are_closed_and_replaced(api: Api, short_watches) -> None:
    with operating(api) as operator:
        wait_until(lambda: set(api.closed) == set(PLURALS), SECONDS_MAX, "the watches are closed")
        assert not operator.noticed
        api.reports_objects = True
        wait_until(lambda: operator.noticed == set(PLURALS), SECONDS_MAX, "all kinds are noticed")


def test_only_the_operators_pods_are_watched(api: Api, short_watches) -> None:
    with operating(api):
        wait_until(lambda: "pods" in api.selectors, SECONDS_MAX, "pods are watched")
    assert api.selectors["pods"] == ",".join(f"{name}={value}" for name, value in MANAGED.items())


@pytest.mark.parametrize(
    ("status", "body"),
    [
        *((status, b"refused") for status in (302, 401, 403, 404, 410, 429, 500, 503)),
        (200, b'{"type": "ERROR", "object": {"kind": "Status", "code": 410, "message": "old"}}\n'),
        (200, b"<html>\n"),
    ],
)
def test_rejected_watches_are_closed_and_retried(api: Api, status: int, body: bytes) -> None:
    api.watch_status = status
    api.watch_body = body

    def are_retried() -> bool:
        closed = Counter(api.closed.copy())
        return all(closed[plural] >= 2 for plural in PLURALS)

    with operating(api):
        wait_until(are_retried, SECONDS_MAX, "each kind's watch is closed twice")


@pytest.mark.parametrize("broken", [set(), {"etcdclusters"}, {"etcdbackups"}])
def test_objects_are_found_without_watches(api: Api, monkeypatch, broken: set[str]) -> None:
    monkeypatch.setattr(controller, "LIST_SECONDS", 0.01)
    api.watch_status = 429
    api.broken_lists = broken
    expected = {"etcdclusters", "etcdbackups", "etcdrestores"} - broken
    with operating(api) as operator:
        wait_until(lambda: operator.noticed == expected, SECONDS_MAX, "the objects are listed")


def test_cluster_is_stopped_only_if_a_listing_shows_its_deletion(api: Api, monkeypatch) -> None:
    monkeypatch.setattr(controller, "LIST_SECONDS", 0.01)
    monkeypatch.setattr(controller.ClusterLoop, "work", lambda _: 3600)
    api.watch_status = 429
    api.broken_lists = {"etcdclusters"}
    deleted = threading.Event()
    monkeypatch.setattr(controller.ClusterLoop, "close", lambda _: deleted.set())
    with operating(api) as operator:
        controller.Controller.changed(operator, "n", "gone")
        for _ in range(2):
            operator.noticed.clear()
            wait_until(lambda: "etcdrestores" in operator.noticed, SECONDS_MAX, "a listing")
        assert not deleted.is_set()
        api.broken_lists = set()
        assert deleted.wait(SECONDS_MAX)
