"""Headers of all responses, and the storage of secrets."""

from __future__ import annotations

import re
import stat
from pathlib import Path

import pytest
from django.conf import settings
from django.test import Client as Browser
from django.urls import reverse

from console import encryption as secrets
from console.models import Cluster
from tests.support.access.certificates import Authority

pytestmark = pytest.mark.integration

ROOT = Path(settings.FILES_DIR)
TEMPLATES = sorted((ROOT / "templates").rglob("*.html"))


def test_security_policy_only_allows_own_resources(client: Browser, db) -> None:
    answer = client.get(reverse("login"))
    policy = dict(part.split(" ", 1) for part in answer["Content-Security-Policy"].split("; "))
    assert policy == {
        "default-src": "'none'",
        "script-src": "'self'",
        "style-src": "'self'",
        "font-src": "'self'",
        "img-src": "'self' data:",
        "connect-src": "'self'",
        "form-action": "'self'",
        "base-uri": "'none'",
        "frame-ancestors": "'none'",
    }
    assert answer["X-Frame-Options"] == "DENY"
    assert answer["X-Content-Type-Options"] == "nosniff"
    assert answer["Referrer-Policy"] == "same-origin"
    assert answer["Cache-Control"] == "no-store"


@pytest.mark.parametrize("path", TEMPLATES, ids=lambda path: path.stem)
def test_templates_have_no_inline_scripts_or_styles(path: Path) -> None:
    text = path.read_text()
    assert not re.search(r"<script(?![^>]*\bsrc=)", text)
    assert not re.search(r"<style|\sstyle=|\son[a-z]+=|javascript:", text)
    assert "|safe" not in text


def test_pages_load_nothing_from_other_hosts(client: Browser, db) -> None:
    text = client.get(reverse("login")).text
    addresses = re.findall(r'(?:src|href|action)="([^"]*)"', text)
    assert addresses
    assert all(address.startswith("/") and not address.startswith("//") for address in addresses)


def test_static_files_are_served_with_security_headers(client: Browser, db) -> None:
    text = client.get(reverse("login")).text
    for address in re.findall(r'(?:src|href)="(/static/[^"]*)"', text):
        answer = client.get(address)
        assert answer.status_code == 200, address
        assert answer["X-Content-Type-Options"] == "nosniff"
        assert "Access-Control-Allow-Origin" not in answer
        assert "?v=" in address


def test_stylesheet_size_is_limited() -> None:
    assert len(b" ".join((ROOT / "static" / "console.css").read_bytes().split())) < 40_000


def test_error_pages_contain_no_details(client: Browser, as_viewer) -> None:
    for path in ("/nothing", "/c/other/keys"):
        answer = as_viewer.get(path)
        assert answer.status_code == 404
        assert "Page not found" in answer.text
        assert "urlpatterns" not in answer.text


def test_secrets_of_a_connection_are_encrypted_and_never_shown(
    as_admin, tmp_path, settings, monkeypatch
) -> None:
    settings.ENCRYPTION_KEY_FILE = tmp_path / "encryption-key"
    secrets._fernet.cache_clear()
    fields = {
        "name": "vault",
        "environment": "production",
        "colour": "red",
        "endpoints": "https://db.internal:2379",
        "etcd_user": "rita",
        "etcd_password": "hunter2hunter2",
    }
    assert as_admin.post(reverse("new_cluster"), fields).status_code == 302
    stored = Cluster.objects.get(slug="vault")
    assert "hunter2" not in str(Cluster.objects.filter(slug="vault").values())
    assert secrets.decrypt(stored.etcd_password_encrypted) == "hunter2hunter2"
    assert stat.S_IMODE(settings.ENCRYPTION_KEY_FILE.stat().st_mode) == 0o600
    url = reverse("edit_cluster", args=["vault"])
    assert "hunter2" not in as_admin.get(url).text
    del fields["etcd_password"]
    as_admin.post(url, fields)
    stored.refresh_from_db()
    assert secrets.decrypt(stored.etcd_password_encrypted) == "hunter2hunter2"
    as_admin.post(url, fields | {"etcd_user": ""})
    stored.refresh_from_db()
    assert stored.etcd_password_encrypted == ""
    secrets._fernet.cache_clear()


@pytest.mark.parametrize(
    ("endpoints", "message"),
    [
        ("ftp://h:1", "use http:// or https://"),
        ("http://", "no host"),
        ("http://h:99999", "the port is not a number"),
        ("http://h:1/path", "only scheme, host and port"),
        ("http://u:p@h:1", "only scheme, host and port"),
        ("http://h:1 https://h:2", "Use the same scheme"),
        ("", "required"),
    ],
)
def test_connection_form_rejects_invalid_endpoints(as_admin, endpoints: str, message: str) -> None:
    fields = {"name": "x", "environment": "staging", "colour": "red", "endpoints": endpoints}
    answer = as_admin.post(reverse("new_cluster"), fields)
    assert answer.status_code == 422
    assert message in answer.text


@pytest.mark.parametrize(("has_ca", "stored"), [(False, "http://h:1"), (True, "https://h:1")])
def test_endpoint_without_a_scheme_follows_the_tls_settings(as_admin, has_ca, stored: str) -> None:
    ca = Authority().certificate.decode() if has_ca else ""
    fields = {"name": "x", "environment": "staging", "colour": "red", "endpoints": "h:1"}
    as_admin.post(reverse("new_cluster"), fields | {"tls_ca": ca})
    assert Cluster.objects.get(name="x").endpoints == stored


def test_audit_page_filters_rows(as_admin, cluster, prefix, store) -> None:
    as_admin.post(reverse("new_key", args=["one"]), {"key": prefix.decode(), "value": "v"})
    found = as_admin.get(reverse("audit"), {"q": prefix.decode()}).text
    assert prefix.decode() in found
    assert "etcdctl" in found
    assert "No matches" in as_admin.get(reverse("audit"), {"q": "zzz"}).text
    assert "No matches" in as_admin.get(reverse("audit"), {"outcome": "failed"}).text
