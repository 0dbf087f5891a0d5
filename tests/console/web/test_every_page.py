"""Every page opens on Keydeck, on etcd and on the oldest supported etcd, with a limited number of
calls whatever the amount of data. The limits are for one member."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.urls import NoReverseMatch, reverse

from console.cluster_api.client_pool import clients
from console.cluster_api.directory_cache import CALLS_MAX as DIRECTORY_CALLS
from console.cluster_api.events import VERSIONS_MAX
from console.models import Cluster
from console.pages.leases.views import PAGE_LEASES
from console.web.change_rows import PAGE_ROWS_MAX
from kvserver.admin.locks import LEASES_MAX
from kvserver.client.transport import Transport
from kvserver.proto import auth_pb2, rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.hostile import KEYS
from tests.console.support.routes import OBJECTS, REFUSED, ROUTES, rule_of
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import kinds

CALLS_MAX = 8
TREE_CALLS_MAX = 64
"""The call limit of the key tree, which reads a listing, a level of folders, and the levels
above."""
DIRECTORY_CALLS_MAX = DIRECTORY_CALLS + 10
"""The call limit of pages about users and roles, which etcd returns one per call."""
MORE = {
    "keys": TREE_CALLS_MAX,
    "key": TREE_CALLS_MAX + 2,
    "key_tree": TREE_CALLS_MAX,
    "key_search": TREE_CALLS_MAX,
    "delete_keys": CALLS_MAX + 2,
    "revision": CALLS_MAX + 4,  # polls the members, to say why an author is missing
    "key_history": CALLS_MAX + VERSIONS_MAX,
    "history": CALLS_MAX + PAGE_ROWS_MAX,
    "watch": 2 * CALLS_MAX,  # for two ranges
    **dict.fromkeys(("maintenance", "maintenance_live", "free_space"), 3 * CALLS_MAX),
    "leases": PAGE_LEASES + 2,
    "locks": LEASES_MAX + 2,
    **dict.fromkeys(
        ("users", "roles", "etcd_role", "delete_role", "revoke_permission"), DIRECTORY_CALLS_MAX
    ),
    **dict.fromkeys(("key_access", "enable_auth", "team_access"), DIRECTORY_CALLS_MAX),
    **dict.fromkeys(("permissions", "grant_permission", "scan_progress"), DIRECTORY_CALLS_MAX),
}
SKIPPED_PLACEHOLDERS = {"{job}", "{key_job}", "{preview}", "{file}", "{upload}"}
"""Placeholders for jobs and snapshot files. Their pages make no calls to the cluster."""
STREAMED = {"export_keys", "save_snapshot", "download_snapshot"}
"""Downloads, whose number of calls depends on the amount of data."""

KEYS_COUNT = 300
DATA_PACKAGES = {"keys", "history", "watch", "leases"}
"""The packages whose read-only pages show equivalent etcdctl, Python and curl commands."""


@pytest.fixture(params=kinds("3.4"))
def store(request, tmp_path) -> Iterator[Store]:
    """A separate cluster, because this test's data would disturb other tests."""
    with running_cluster(request.param, tmp_path) as [server]:
        client = server.client()
        yield Store(client)
        client.close()
        clients.close()


@pytest.fixture
def objects(store: Store) -> dict[str, str]:
    """Create enough objects of each kind to detect a page that makes one call per object."""
    for key, value in KEYS.items():
        store.put(key, value)
    for number in range(KEYS_COUNT):
        revision = store.put(b"/app/many/%04d/key" % number, b"x")
    store.put(b"/app/config", b"1")
    lease = store.grant_lease(6000)
    store.put(b"/app/leased", b"1", lease)
    for _ in range(60):
        store.grant_lease(6000)
    write = store.client.write
    for name in ("ada", *(f"user-{number}" for number in range(30))):
        write(
            lambda s: s.auth.UserAdd,
            rpc_pb2.AuthUserAddRequest(name=name, password="p"),
            CALL_SECONDS_MAX,
        )
    for name in ("readers", *(f"role-{number}" for number in range(30))):
        write(lambda s: s.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name=name), CALL_SECONDS_MAX)
        permission = auth_pb2.Permission(permType="READ", key=b"/app/", range_end=b"/app0")
        grant = rpc_pb2.AuthRoleGrantPermissionRequest(name=name, perm=permission)
        write(lambda s: s.auth.RoleGrantPermission, grant, CALL_SECONDS_MAX)
    listed = store.client.read(
        lambda s: s.cluster.MemberList, rpc_pb2.MemberListRequest(), CALL_SECONDS_MAX
    )
    member = f"{listed.members[0].ID:x}"
    return {"revision": str(revision), "lease": f"{lease:x}", "member": member}


@pytest.fixture
def calls(monkeypatch) -> Iterator[list[str]]:
    recorded: list[str] = []
    real_call, real_begin, real_stream = Transport._call, Transport.start_call, Transport.stream

    def record(request) -> None:
        recorded.append(type(request).__name__)

    def call(self, endpoint, pick, request, *rest, **named):
        record(request)
        return real_call(self, endpoint, pick, request, *rest, **named)

    def begin(self, endpoint, pick, request, *rest, **named):
        record(request)
        return real_begin(self, endpoint, pick, request, *rest, **named)

    def stream(self, *rest, **named):
        recorded.append("stream")
        return real_stream(self, *rest, **named)

    monkeypatch.setattr(Transport, "_call", call)
    monkeypatch.setattr(Transport, "start_call", begin)
    monkeypatch.setattr(Transport, "stream", stream)
    yield recorded


def addresses() -> Iterator[tuple[str, str]]:
    for name in ROUTES:
        if "GET" not in rule_of(name).methods or name in STREAMED:
            continue
        if name in OBJECTS:
            yield from ((name, address) for address in OBJECTS[name])
            continue
        try:
            yield name, reverse(name, args=["local"])
        except NoReverseMatch:
            continue  # not a page of a cluster


@pytest.mark.integration
def test_every_page_opens_with_a_limited_number_of_etcd_calls(db, store, objects, calls) -> None:
    endpoint = str(store.client.config.endpoints[0])
    Cluster.objects.create(slug="local", name="local", endpoints=endpoint)
    browser = browser_of(make_account("root"))
    seen = {}
    for name, address in addresses():
        if any(part in address for part in SKIPPED_PLACEHOLDERS) or "/c/local" not in address:
            continue
        clear_sampler_cache()
        calls.clear()
        answer = browser.get(address.format(**objects))
        assert answer.status_code < 400 or answer.status_code == REFUSED.get(name), address
        seen[address] = len(calls)
        package = ROUTES[name].callback.__module__.split(".")[2]
        is_page = not answer.streaming and "<!doctype html" in answer.text[:100]
        if is_page and answer.status_code == 200:
            has_command = '<details class="command">' in answer.text
            if rule_of(name).writes:
                assert not has_command, address
            elif package in DATA_PACKAGES and name != "key_search":  # an empty form
                assert has_command, address
        assert len(calls) <= MORE.get(name, CALLS_MAX), (address, calls)
    assert len(seen) > 40
