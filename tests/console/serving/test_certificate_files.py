"""Certificates that the console reads from mounted files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from console.encryption import decrypt
from console.models import Cluster
from console.serving.console import read_certificates
from console.serving.first_start import register_connection

pytestmark = pytest.mark.django_db


def write(directory: Path, content: str) -> None:
    for name in ("ca.crt", "tls.crt", "tls.key"):
        (directory / name).write_text(f"{content} {name}")


def test_renewed_certificate_files_update_the_connection(tmp_path: Path, settings: Any) -> None:
    settings.CLUSTER_CERTIFICATES = str(tmp_path)
    cluster = register_connection("local", ["https://127.0.0.1:2379"])
    for content in ("first", "second"):
        write(tmp_path, content)
        read_certificates()
        cluster.refresh_from_db()
        assert cluster.tls_ca == f"{content} ca.crt"
        assert cluster.tls_certificate == f"{content} tls.crt"
        assert decrypt(cluster.tls_key_encrypted) == f"{content} tls.key"
    saved = cluster.changed_at
    read_certificates()
    assert Cluster.objects.get(pk=cluster.pk).changed_at == saved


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
