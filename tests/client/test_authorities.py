"""Which servers the client and kvctl trust if no CA is configured."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest

from kvserver.client import TlsFailed
from tests.support.access.certificates import Authority
from tests.support.access.machine_trust import PLACES, install_authority
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess
from tests.support.programs.tools import system_program

pytestmark = pytest.mark.integration

COMPANY = Authority("company")


@pytest.fixture(scope="module")
def server(tmp_path_factory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("member")
    certificate, key = COMPANY.issue("member", "127.0.0.1", "::1", "::ffff:127.0.0.1").write(
        directory, "member"
    )
    flags = [f"--cert-file={certificate}", f"--key-file={key}"]
    tls = {"tls_ca": COMPANY.certificate}
    with running_cluster(KEYDECK, directory, flags=flags, tls=tls) as [member]:
        yield member


@pytest.mark.parametrize("place", PLACES)
def test_ca_of_the_machine_is_trusted(server, connect, tmp_path, monkeypatch, place) -> None:
    install_authority(COMPANY, place, tmp_path, monkeypatch)
    assert connect(server.client_url).get("k") is None


@pytest.mark.parametrize("is_trusted", [True, False])
def test_kvctl_trusts_only_the_cas_of_the_machine(
    server, tmp_path, monkeypatch, is_trusted
) -> None:
    install_authority(COMPANY if is_trusted else Authority(), "directory", tmp_path, monkeypatch)
    command = [sys.executable, "-m", "kvserver.tools.kvctl", f"--endpoints={server.client_url}"]
    flags = ["--command-timeout=60s"] if is_trusted else []
    done = subprocess.run([*command, *flags, "get", "k"], capture_output=True, text=True)
    assert (done.returncode == 0) == is_trusted, done.stderr
    assert ("certificate is not trusted" in done.stderr) != is_trusted


def test_configured_ca_replaces_those_of_the_machine(
    server, connect, tmp_path, monkeypatch
) -> None:
    install_authority(COMPANY, "directory", tmp_path, monkeypatch)
    ca_file, _ = Authority().identity.write(tmp_path, "other")
    with pytest.raises(TlsFailed, match="certificate is not trusted"):
        connect(server.client_url, ca_file=ca_file).get("k")


def test_disabled_ca_in_the_directory_is_not_trusted(
    server, connect, tmp_path, monkeypatch
) -> None:
    """OpenSSL ignores a certificate without a link that is named after its hash."""
    install_authority(Authority(), "directory", tmp_path, monkeypatch)
    (tmp_path / "first/company.disabled").write_bytes(COMPANY.certificate)
    with pytest.raises(TlsFailed, match="certificate is not trusted"):
        connect(server.client_url).get("k")


def test_broken_entries_in_the_directory_hide_no_ca(server, connect, tmp_path, monkeypatch) -> None:
    install_authority(COMPANY, "directory", tmp_path, monkeypatch)
    (tmp_path / "first/00000000.0").symlink_to("deleted.pem")
    (tmp_path / "first/00000001.0").write_bytes(Authority().certificate[:200])
    assert connect(server.client_url).get("k") is None


def test_ca_with_the_label_trusted_is_kept(server, connect, tmp_path, monkeypatch) -> None:
    """`openssl x509 -addtrust` writes this format."""
    install_authority(Authority(), "file", tmp_path, monkeypatch)
    command = [system_program("openssl"), "x509", "-addtrust", "serverAuth"]
    (tmp_path / "cert.pem").write_bytes(subprocess.check_output(command, input=COMPANY.certificate))
    assert connect(server.client_url).get("k") is None


def test_ipv6_address_matches_the_certificate_in_any_form(server, connect, tmp_path) -> None:
    ca_file, _ = COMPANY.identity.write(tmp_path, "ca")
    etcd = connect(server.client_url, ca_file=ca_file, server_name="0:0:0:0:0:0:0:1")
    assert etcd.get("k") is None
    with pytest.raises(TlsFailed, match="IP address mismatch"):
        connect(server.client_url, ca_file=ca_file, server_name="0:0:0:0:0:0:0:2").get("k")


def test_endpoint_with_a_long_ipv6_address_is_trusted(server, connect, tmp_path) -> None:
    ca_file, _ = COMPANY.identity.write(tmp_path, "ca")
    port = server.client_url.rpartition(":")[2]
    assert connect(f"https://[0:0:0:0:0:ffff:7f00:1]:{port}", ca_file=ca_file).get("k") is None
