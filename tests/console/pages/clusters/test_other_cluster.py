"""A connection whose endpoint leads to another cluster."""

from __future__ import annotations

import threading
import time
from contextlib import closing
from pathlib import Path

import pytest
from django.urls import reverse

from console.cluster_api import Reader, Writer, clients
from console.cluster_api.probe import probe
from console.models import Cluster
from kvserver.admin.endpoint_guard import EndpointGuard
from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.proto import rpc_pb2
from tests.console.support.store import CALL_SECONDS_MAX
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, kinds, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def long_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("console.cluster_api.client_pool.CHECK_SECONDS", CALL_SECONDS_MAX)
    monkeypatch.setattr("kvserver.admin.endpoint_guard.OTHERS_SECONDS", CALL_SECONDS_MAX)


def test_endpoint_of_another_cluster_is_reported_and_used_only_after_a_confirmation(
    as_admin, cluster: Cluster, server, prefix: bytes, tmp_path: Path
) -> None:
    keys = reverse("keys", args=[cluster.slug])
    Reader(cluster).key(prefix)
    assert as_admin.get(keys).status_code == 200
    cluster.refresh_from_db()
    with running_cluster(KEYDECK, tmp_path) as [other], closing(other.client()) as client:
        cluster.endpoints = f"{other.client_url} {server.client_url}"
        cluster.save()
        Writer(cluster).put(prefix, b"1", base_mod_revision=0)
        assert not client.range(prefix).kvs
        health = Reader(cluster).health()
        assert health.has_finding("other-cluster")
        assert [row.member.reached_at for row in health.rows] == [server.client_url]

        cluster.endpoints = other.client_url
        cluster.save()
        assert "Another cluster responds" in as_admin.get(keys).text
        assert Reader(cluster).health().findings[0].id == "other-cluster"

        form = {"name": "one", "environment": "development", "colour": "teal"}
        form |= {"endpoints": other.client_url}
        assert not probe(cluster).is_good
        as_admin.post(reverse("edit_cluster", args=[cluster.slug]), form | {"is_replaced": "on"})
        assert as_admin.get(keys).status_code == 200
        clients.close()


def test_other_cluster_is_no_longer_reported_after_its_server_has_stopped(tmp_path: Path) -> None:
    with running_cluster(KEYDECK, tmp_path) as [other], closing(other.client()) as client:
        guard = EndpointGuard(client, 1)
        guard.check(CALL_SECONDS_MAX)
        assert guard.foreign
        other.kill()
        wait_until(lambda: guard.check(1) or not guard.foreign, 60, "it is forgotten", 0.1)


def test_endpoint_that_missed_a_check_is_used_again(
    server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is the more distant one, so it never answers before the other."""
    near, far = server.client_endpoint, Endpoint.parse("http://127.0.0.1:1")
    is_back = threading.Event()

    def identify(_: object, endpoint: Endpoint, seconds: float) -> int:
        if endpoint == far:
            time.sleep(0.05)
        return int(endpoint == near or is_back.is_set())

    monkeypatch.setattr(EndpointGuard, "_identify", identify)
    monkeypatch.setattr("kvserver.admin.endpoint_guard.FRESH_SECONDS", 0)
    with Client(ClientConfig((near, far))) as client:
        guard = EndpointGuard(client, 1)
        guard.check(CALL_SECONDS_MAX)
        assert client.transport.config.endpoints == (near,)
        is_back.set()

        def is_used() -> bool:
            time.sleep(0.1)
            guard.check(CALL_SECONDS_MAX)
            return far in client.transport.config.endpoints

        wait_until(is_used, 20, "the endpoint is used again")


@pytest.mark.parametrize("kind", kinds(etcd=pytest.mark.integration))
def test_cluster_with_authentication_is_identified_without_credentials(
    kind: str, tmp_path: Path
) -> None:
    with (
        running_cluster(kind, tmp_path, flags=["--bcrypt-cost=4"]) as [member],
        closing(member.client()) as client,
    ):
        auth = client.transport.stubs(member.client_endpoint).auth
        added = auth.UserAdd(rpc_pb2.AuthUserAddRequest(name="root", password="secret"))
        auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
        auth.AuthEnable(rpc_pb2.AuthEnableRequest())
        guard = EndpointGuard(client)
        guard.check(CALL_SECONDS_MAX)
    assert guard.cluster_id == added.header.cluster_id
