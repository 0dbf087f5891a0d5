"""Certificates that the operator issues."""

from __future__ import annotations

import ssl
from base64 import b64decode
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from kvserver.operator.manifests import CLUSTER
from kvserver.operator.spec import ClusterSpec
from kvserver.tls import TlsSettings
from tests.operator.fake_api import FakeApi
from tests.tls.handshakes import handshake


def founded(**spec: Any) -> tuple[FakeApi, str]:
    """Return an API server with the cluster `c`, and the name of its member."""
    api = FakeApi()
    api.add_cluster("c", **spec)
    for _ in range(2):
        api.reconcile_cluster("c")
    api.stored["EtcdCluster", "c"]["status"]["formed"] = True
    return api, api.names("Pod")[0]


def content(api: FakeApi, secret: str, key: str) -> bytes:
    return b64decode(api.stored["Secret", secret]["data"][key])


def connect(api: FakeApi, directory: Path, client: str, server: str) -> None:
    """Connect with the certificates of two Secrets. The client trusts the server's CA."""

    def settings(secret: str) -> TlsSettings:
        for key, source in (("tls.crt", secret), ("tls.key", secret), ("ca.crt", server)):
            (directory / key).write_bytes(content(api, source, key))
        cert, key, ca = (str(directory / name) for name in ("tls.crt", "tls.key", "ca.crt"))
        return TlsSettings(cert_file=cert, key_file=key, trusted_ca_file=ca)

    context = settings(client).client_context()
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default from Python 3.13 on
    handshake(settings(server).server_context(), context)


@pytest.mark.integration
def test_peer_port_accepts_only_peer_certificates(tmp_path: Path) -> None:
    api, member = founded()
    connect(api, tmp_path, "c-client-tls", f"{member}-tls")
    connect(api, tmp_path, f"{member}-peer-tls", f"{member}-peer-tls")
    for client in ("c-client-tls", f"{member}-tls"):
        with pytest.raises(ssl.SSLError):
            connect(api, tmp_path, client, f"{member}-peer-tls")


def test_client_certificate_has_no_common_name() -> None:
    """The JSON gateway would reject it."""
    api, _ = founded()
    found = x509.load_pem_x509_certificate(content(api, "c-client-tls", "tls.crt"))
    assert not found.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)


def test_certificate_is_issued_again_only_for_new_names_or_after_damage(tmp_path: Path) -> None:
    api, member = founded()
    before = content(api, f"{member}-peer-tls", "tls.crt")
    api.stored["EtcdCluster", "c"]["spec"]["tls"] = {"extraNames": ["etcd.example", "192.0.2.1"]}
    api.stored["Secret", "c-client-tls"]["data"]["tls.key"] = "/zH+gA=="
    api.reconcile_cluster("c")
    found = x509.load_pem_x509_certificate(content(api, f"{member}-tls", "tls.crt"))
    names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(name.value) for name in names][-2:] == ["etcd.example", "192.0.2.1"]
    assert content(api, f"{member}-peer-tls", "tls.crt") == before
    connect(api, tmp_path, "c-client-tls", f"{member}-tls")


def test_existing_cluster_gets_new_authorities_only_on_request_and_while_it_is_stopped() -> None:
    api, member = founded()
    before = content(api, "c-client-tls", "ca.crt")
    del api.stored["Secret", "c-ca"]
    api.reconcile_cluster("c")
    assert "Secret c-ca is missing" in api.status("EtcdCluster", "c")["reason"]
    assert "c-ca" not in api.names("Secret")
    api.add("Secret", "c-ca", {CLUSTER: "c"})
    api.reconcile_cluster("c")
    assert content(api, "c-client-tls", "ca.crt") == before
    del api.stored["Pod", member]
    api.reconcile_cluster("c")
    assert before != content(api, "c-client-tls", "ca.crt") == content(api, "c-ca", "client.crt")


def test_other_authorities_are_used_only_after_the_cluster_has_stopped() -> None:
    api, member = founded()
    before = content(api, "c-client-tls", "ca.crt")
    api.stored["Secret", "c-ca"]["data"] = founded()[0].stored["Secret", "c-ca"]["data"]
    api.reconcile_cluster("c")
    assert "doesn't have the CAs" in api.status("EtcdCluster", "c")["reason"]
    assert content(api, "c-client-tls", "ca.crt") == before
    del api.stored["Pod", member]
    api.reconcile_cluster("c")
    assert content(api, "c-client-tls", "ca.crt") != before


def test_new_member_gets_no_certificate_of_other_authorities() -> None:
    api, member = founded()
    secret = api.stored["Secret", "c-ca"]
    before, secret["data"] = secret["data"], founded()[0].stored["Secret", "c-ca"]["data"]
    api.add_volume(ClusterSpec.parse(api.stored["EtcdCluster", "c"]), "c-new")
    api.reconcile_cluster("c")
    assert not {"c-new-tls", "c-new-peer-tls"} & {*api.names("Secret")}
    secret["data"] = before
    api.reconcile_cluster("c")
    for kind in ("tls", "peer-tls"):
        assert content(api, f"c-new-{kind}", "ca.crt") == content(api, f"{member}-{kind}", "ca.crt")
