"""Certificates that the console reads from mounted files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from console.encryption import decrypt
from console.models import Cluster
from console.serving.console import read_certificates
from console.serving.first_start import register_connection
from tests.support.access.certificates import Authority

pytestmark = pytest.mark.django_db


@pytest.fixture
def local(tmp_path: Path, settings: Any) -> Cluster:
    """The connection of `--endpoints`, with the certificates in `tmp_path`."""
    settings.CLUSTER_CERTIFICATES = str(tmp_path)
    register_connection("local", ["https://127.0.0.1:2379"])
    write(tmp_path)
    read_certificates()
    return Cluster.objects.get()


def write(directory: Path) -> None:
    authority = Authority()
    authority.identity.write(directory, "ca")
    authority.issue("console", "localhost").write(directory, "tls")


@pytest.mark.parametrize("is_key_lost", [False, True])
def test_renewed_certificate_files_update_the_connection(
    local: Cluster, tmp_path: Path, is_key_lost: bool
) -> None:
    if is_key_lost:
        Cluster.objects.update(tls_key_encrypted="encrypted with another key")
    write(tmp_path)
    read_certificates()
    local.refresh_from_db()
    assert local.tls_ca == (tmp_path / "ca.crt").read_text()
    assert local.tls_certificate == (tmp_path / "tls.crt").read_text()
    assert decrypt(local.tls_key_encrypted) == (tmp_path / "tls.key").read_text()
    read_certificates()
    assert Cluster.objects.get().changed_at == local.changed_at


@pytest.mark.parametrize(
    ("name", "parts"),
    [("tls.key", []), ("tls.key", ["ca.key"]), ("tls.crt", ["tls.crt", "tls.key"])],
)
def test_invalid_certificate_files_are_not_stored(
    local: Cluster, tmp_path: Path, name: str, parts: list[str]
) -> None:
    (tmp_path / name).write_text("".join((tmp_path / part).read_text() for part in parts))
    with pytest.raises(ValueError, match="key"):
        read_certificates()
    assert Cluster.objects.get().changed_at == local.changed_at


def test_connection_keeps_its_certificates_when_no_certificate_directory_is_set(
    settings: Any,
) -> None:
    settings.CLUSTER_CERTIFICATES = ""
    cluster = register_connection("local", ["https://127.0.0.1:2379"])
    cluster.tls_ca = "entered by hand"
    cluster.save()
    read_certificates()
    cluster.refresh_from_db()
    assert cluster.tls_ca == "entered by hand"


def test_edited_endpoints_are_kept_until_the_console_is_started_with_others() -> None:
    register_connection("local", ["http://a:2379"])
    Cluster.objects.update(endpoints="http://b:2379")
    assert register_connection("local", ["http://a:2379"]).endpoints == "http://b:2379"
    assert register_connection("local", ["http://c:2379"]).endpoints == "http://c:2379"


@pytest.mark.parametrize("names", [["ca.crt"], ["tls.crt", "tls.key"]])
def test_emptied_certificate_files_are_stored_only_at_the_start(
    local: Cluster, tmp_path: Path, names: list[str]
) -> None:
    for name in names:
        (tmp_path / name).write_text("")
    with pytest.raises(ValueError, match="empty"):
        read_certificates()
    assert Cluster.objects.get().changed_at == local.changed_at
    read_certificates(is_start=True)
    assert Cluster.objects.get().changed_at > local.changed_at
