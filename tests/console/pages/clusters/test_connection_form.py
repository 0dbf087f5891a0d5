"""Saving and removing a connection."""

from __future__ import annotations

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.domain.roles import Role
from console.models import AuditRow, Cluster, ContinuousBackup, SnapshotSchedule
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.html_forms import error_with_focus, form_with
from tests.console.support.pages import states, text_of, texts
from tests.support.access.certificates import Authority

pytestmark = pytest.mark.integration


@pytest.fixture
def connection(db) -> Cluster:
    endpoints = "https://127.0.0.1:1\nhttps://127.0.0.1:2"
    return Cluster.objects.create(slug="one", name="one", endpoints=endpoints, tls_ca="a\nb")


@pytest.fixture
def admin(connection: Cluster) -> Browser:
    return browser_of(make_account("root"))


def save(admin: Browser, **entered: str):
    page = admin.get(reverse("edit_cluster", args=["one"]))
    return form_with(page, "name").submit(admin, entered)


def client_certificate() -> dict[str, str]:
    ada = Authority().issue_client("ada")
    return {"tls_certificate": ada.certificate.decode(), "tls_key": ada.key.decode()}


def test_unchanged_form_is_not_audited_although_browsers_change_line_endings(admin) -> None:
    assert save(admin).status_code == 302
    assert not AuditRow.objects.exists()


def test_audit_log_names_changed_secrets_without_their_values(admin) -> None:
    ca = Authority().certificate.decode()
    save(admin, tls_ca=ca, **client_certificate(), asks_sign_in="on")
    assert AuditRow.objects.get().detail.split("; ") == [
        "Ask each person for their own etcd user: off → on",
        "CA certificates (PEM): replaced",
        "Client certificate (PEM): added",
        "Client key (PEM): changed",
    ]


def test_new_user_is_not_saved_without_a_password(admin) -> None:
    assert error_with_focus(save(admin, etcd_user="ada")) == "etcd_password"


def test_password_is_not_saved_without_a_user(admin) -> None:
    assert error_with_focus(save(admin, etcd_password="sesame")) == "etcd_user"
    assert not Cluster.objects.get().etcd_password_encrypted


def test_stored_password_belongs_to_its_user(admin) -> None:
    save(admin, etcd_user="ops", etcd_password="sesame")
    assert error_with_focus(save(admin, etcd_user="app")) == "etcd_password"
    assert save(admin, name="renamed").status_code == 302
    assert Cluster.objects.get().etcd_password_encrypted
    assert save(admin, etcd_user="", endpoints="https://127.0.0.1:3").status_code == 302
    assert not Cluster.objects.get().etcd_password_encrypted


def test_clearing_the_certificate_removes_its_key_and_keeps_the_password(admin) -> None:
    save(admin, etcd_user="ops", etcd_password="sesame", **client_certificate())
    assert save(admin, tls_certificate="").status_code == 302
    stored = Cluster.objects.get()
    assert stored.etcd_password_encrypted and not stored.tls_key_encrypted


def test_unusable_client_certificate_or_key_is_not_saved(admin) -> None:
    own, other = client_certificate(), client_certificate()
    for name, text in (
        ("tls_certificate", "/etc/ada.crt"),
        ("tls_certificate", ""),
        ("tls_key", "/etc/ada.key"),
        ("tls_key", other["tls_key"]),
        ("tls_key", ""),
    ):
        assert error_with_focus(save(admin, **own | {name: text})) == name
    assert not Cluster.objects.get().tls_certificate


def test_new_certificate_must_match_the_stored_key(admin) -> None:
    own = client_certificate()
    save(admin, **own)
    other = client_certificate()["tls_certificate"]
    assert error_with_focus(save(admin, tls_certificate=other)) == "tls_key"
    chain = f"\ufeffBag Attributes\n{own['tls_certificate']}{Authority().certificate.decode()}"
    assert save(admin, tls_certificate=chain).status_code == 302


@pytest.mark.parametrize("name", ["lab  eu", "Zu\u0308rich"])
def test_production_name_can_be_typed_as_it_is_shown(admin, name: str) -> None:
    typed = {"lab  eu": "lab eu", "Zu\u0308rich": "Zürich"}[name]
    save(admin, name=name, environment="production")
    assert Cluster.objects.get().name == typed
    Cluster.objects.update(name=name)  # as an earlier release has stored it
    url = reverse("remove_cluster", args=["one"])
    assert admin.post(url, {"confirm": typed.replace(" ", "").upper()}).status_code == 422
    assert admin.post(url, {"confirm": typed}).status_code == 302


def test_removal_says_that_the_local_connection_returns_and_its_user_stays(admin) -> None:
    url = reverse("remove_cluster", args=["one"])
    assert not {"returns", "user-stays"} & set(states(admin.get(url)))
    Cluster.objects.update(started_with="http://127.0.0.1:1", etcd_user="keydeck-console")
    assert "returns" in states(admin.get(url))
    assert text_of(admin.get(url), "[data-state=user-stays] b") == "keydeck-console"


def test_ca_that_is_not_a_pem_certificate_is_not_saved(admin) -> None:
    ca = Authority().certificate.decode()
    for text in "/etc/ssl/ca.crt", "é", ca[:200], ca[:100] + ca[200:]:
        assert error_with_focus(save(admin, tls_ca=text)) == "tls_ca"
    assert Cluster.objects.get().tls_ca == "a\nb"


def test_ca_bundle_with_comments_and_empty_lines_is_saved(admin) -> None:
    ca = Authority().certificate.decode()
    bundle = f"\ufeff{ca}# Autorité\n{ca}".replace("\n", "\n\n")
    assert save(admin, tls_ca=bundle).status_code == 302


def test_automatic_colour_follows_the_environment_and_a_chosen_one_stays(admin) -> None:
    for entered, colour in (
        ({"environment": "staging"}, "orange"),
        ({"environment": "production"}, "red"),
        ({"colour": "pink"}, "pink"),
        ({"environment": "staging"}, "pink"),
    ):
        save(admin, **entered)
        assert Cluster.objects.get().colour == colour


def test_removal_says_that_backups_and_alerts_stop(admin, connection: Cluster) -> None:
    url = reverse("remove_cluster", args=["one"])
    assert not {"stops-continuous", "stops-schedule"} & set(states(admin.get(url)))
    ContinuousBackup.objects.create(cluster=connection, is_on=True)
    SnapshotSchedule.objects.create(cluster=connection, is_on=True)
    assert {"stops-continuous", "stops-schedule", "stops-alerts"} <= set(states(admin.get(url)))


def test_tls_settings_are_saved_only_with_endpoints_that_use_them(admin) -> None:
    plain = {"endpoints": "http://127.0.0.1:1", "tls_ca": ""}
    ca = {"tls_ca": Authority().certificate.decode()}
    for settings in (ca, client_certificate(), {"tls_server_name": "etcd.example.com"}):
        assert error_with_focus(save(admin, **plain | settings)) == "endpoints"
    assert save(admin, endpoints="127.0.0.1:1", **ca).status_code == 302
    assert Cluster.objects.get().endpoints == "https://127.0.0.1:1"
    assert save(admin, **plain | {"tls_ca": "\n"}).status_code == 302


def test_form_names_the_accounts_that_share_the_connection(admin, connection: Cluster) -> None:
    url = reverse("edit_cluster", args=["one"])
    opened_earlier = form_with(admin.get(url), "name")
    make_account("vera", connection, Role.VIEWER)
    make_account("carl", connection, Role.EDITOR).grants.update(needs_own_user=True)
    assert texts(admin.get(url), "[data-fact=accounts]") == ["vera", "carl"]
    assert error_with_focus(opened_earlier.submit(admin, {"name": "other"})) == "form"
