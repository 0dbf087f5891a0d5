"""The displayed commands work on a cluster that requires client certificates."""

from __future__ import annotations

import base64

import pytest

from console.audit_log import etcdctl_for
from console.models import LOCAL, Cluster
from kvserver.machine.addresses import client_urls
from kvserver.proto.rpc_pb2 import AuthenticateRequest
from tests.console.support.equivalents import by_curl, by_python
from tests.console.support.shell import run


@pytest.mark.integration
def test_commands_work_on_a_cluster_of_init(m1, settings, tmp_path, monkeypatch) -> None:
    m1.keydeck(f"init {m1.address}")
    settings.CLUSTER_ID = "abc"
    url = client_urls([m1.address])
    cluster = Cluster(slug=LOCAL, endpoints=url, tls_ca="PEM", tls_certificate="PEM")
    with m1.client() as client:
        client.put("/shop/a", "found")
        command = etcdctl_for(cluster).at(url).get(b"/shop/a")
        assert "found" in run(command.replace("=/etc/", f"={m1.root}/etc/"))

        m1.keydeck(f"certificate shop --prefix /shop/ --password -o {tmp_path}/shop")
        request = AuthenticateRequest(
            name="shop", password=(tmp_path / "shop/password").read_text()
        )
        token = client.read(lambda stubs: stubs.auth.Authenticate, request).token
    monkeypatch.setenv("ETCD_TOKEN", token)
    monkeypatch.chdir(tmp_path / "shop")
    for execute in (by_curl, by_python):
        [found] = execute(command)
        assert base64.b64decode(found["kvs"][0]["value"]) == b"found"

    cluster.etcd_user = "shop"
    command = etcdctl_for(cluster).get(b"/shop/a")
    assert "found" in run(f"{command} --password=$(cat password)")


def test_connection_with_only_a_ca_names_no_client_certificate() -> None:
    command = etcdctl_for(Cluster(endpoints="https://h:1", tls_ca="PEM")).get(b"k")
    for text in (command, command.curl, command.python):
        assert "ca.crt" in text and "tls.crt" not in text and "ETCD_TOKEN" not in text
