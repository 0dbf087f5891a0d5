"""Testing a connection's settings before they are saved."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console import encryption as secrets
from console.cluster_api.client_pool import clients
from console.cluster_api.probe import HINTS
from console.models import AuditRow, Cluster
from console.monitoring import sampler
from console.pages.clusters import views
from kvserver.client import Client
from kvserver.testing.ports import free_ports
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import counts, errors, fact, plain, select, states, text_of, texts
from tests.support.access.certificates import Authority
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds


@pytest.fixture
def temporary_encryption_key(settings, tmp_path) -> Iterator[None]:
    settings.ENCRYPTION_KEY_FILE = tmp_path / "key"
    secrets._fernet.cache_clear()
    yield
    secrets._fernet.cache_clear()


@pytest.fixture
def as_root(db) -> Browser:
    return browser_of(make_account("root"))


def run_connection_test(
    browser: Browser, endpoints: str, *, in_page: bool = False, **fields: str
) -> str:
    data = {"name": "new one", "environment": "staging", "colour": "teal", "test": "1"}
    headers = {} if in_page else {"HX-Request": "true"}
    response = browser.post(
        reverse("new_cluster"), {**data, "endpoints": endpoints, **fields}, headers=headers
    )
    assert response.status_code in (200, 422)
    return response.text


@pytest.mark.also_on_etcd
def test_successful_connection_test_is_reported_and_stores_nothing(
    as_root, server: ServerProcess
) -> None:
    text = run_connection_test(as_root, server.client_url)
    assert (states(text), counts(text)) == (["works"], {"members": 1})
    assert texts(text, ".met .mono")[0] in server.client_url
    assert not Cluster.objects.exists() and not AuditRow.objects.exists()


def test_connection_test_reports_a_reachable_and_an_unreachable_endpoint_separately(
    as_root, server: ServerProcess
) -> None:
    dead = f"http://127.0.0.1:{free_ports(1)[0]}"
    text = run_connection_test(as_root, f"{server.client_url}\n{dead}")
    assert (states(text), fact(text, "hint")) == (["fails"], dict(HINTS)["Connection refused"])
    assert counts(text) == {"members": 1}


@pytest.mark.integration
@pytest.mark.also_on_etcd
def test_connection_test_gives_a_hint_when_tls_is_used_with_a_plaintext_server(
    as_root, server: ServerProcess
) -> None:
    text = run_connection_test(as_root, server.client_url.replace("http://", "https://"))
    assert states(text) == ["fails"]
    assert "doesn't use TLS; try http://" in plain(text)


@pytest.mark.integration
@pytest.mark.parametrize("kind", kinds())
def test_connection_test_names_the_cause_of_a_tls_error(
    as_root, kind: str, tmp_path, monkeypatch, temporary_encryption_key: None
) -> None:
    authority = Authority()
    ada = authority.issue_client("ada")
    certificate, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    ca, _ = authority.identity.write(tmp_path, "ca")
    flags = [f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={ca}"]
    tls = {"tls_ca": authority.certificate, "tls_certificate": ada.certificate, "tls_key": ada.key}
    trusted = {"tls_ca": authority.certificate.decode()}
    with running_cluster(kind, tmp_path, flags=[*flags, "--client-cert-auth"], tls=tls) as [member]:
        for fields, hint in (
            ({"tls_ca": Authority("another").certificate.decode()}, "certificate of its CA"),
            (trusted | {"tls_server_name": "other.internal"}, "set Server name"),
            (trusted, "Paste a client certificate"),
        ):
            assert hint in fact(run_connection_test(as_root, member.client_url, **fields), "hint")
        text = run_connection_test(as_root, member.client_url.replace("https://", "http://"))
        assert "requires TLS; use https://" in plain(text)

        monkeypatch.setenv("SSL_CERT_FILE", str(ca))  # the system's CA certificates
        own = {"tls_certificate": ada.certificate.decode(), "tls_key": ada.key.decode()}
        assert states(run_connection_test(as_root, member.client_url, **own)) == [
            "works",
            "auth-off",
        ]
        for name in tls:
            text = run_connection_test(as_root, member.client_url, **own | {name: "/a/file.pem"})
            advice = "unencrypted PEM" if name == "tls_key" else "a valid PEM certificate"
            assert advice in plain(text)

        with member.client() as client:
            client.add_user("root", "pw")
            client.grant_role("root", "root")
            client.enable_auth()
        text = run_connection_test(as_root, member.client_url, **own)
        assert states(text) == ["fails", "unknown-user"]

        monkeypatch.setattr(sampler, "USER_CHECK_SECONDS", 0)
        fields = {"name": "tls", "environment": "staging", "endpoints": member.client_url}
        as_root.post(reverse("new_cluster"), fields | trusted | own)

        def verdict() -> str:
            sampler.sampler.fresh(Cluster.objects.get())
            return text_of(as_root.get(reverse("clusters")), ".health b")

        assert verdict() == "Unknown etcd user."
        with Client(replace(client.config, user="root", password="pw")) as root:
            root.add_user("ada", None)
        assert verdict() == "Healthy."
        clients.close()


@pytest.mark.integration
@pytest.mark.parametrize("kind", kinds())
def test_connection_test_passes_a_refusal_only_if_each_person_signs_in(
    as_root, kind: str, tmp_path, temporary_encryption_key: None
) -> None:
    with ExitStack() as stack:
        urls = []
        for name in ("one", "two"):
            (tmp_path / name).mkdir()
            cluster = running_cluster(kind, tmp_path / name, flags=["--bcrypt-cost=4"])
            [member] = stack.enter_context(cluster)
            urls.append(member.client_url)
            with member.client() as client:
                client.add_user("limited", "pw")
                client.add_user("root", name)
                client.grant_role("root", "root")
                client.enable_auth()
        one, both = urls[0], " ".join(urls)
        root = {"etcd_user": "root", "etcd_password": "one"}
        personal = {"asks_sign_in": "on"}
        assert states(run_connection_test(as_root, one, **root)) == ["works"]
        text = run_connection_test(as_root, one, etcd_user="limited", etcd_password="pw")
        assert states(text) == ["works", "no-permissions"]
        assert states(run_connection_test(as_root, one, **personal)) == ["works", "personal"]
        assert states(run_connection_test(as_root, one)) == ["fails", "needs-user"]

        text = run_connection_test(as_root, one, **root | personal | {"etcd_password": "wrong"})
        assert states(text) == ["fails"] and not select(text, ".met")
        for fields in (root, personal):
            text = run_connection_test(as_root, both, **fields)
            assert states(text)[:2] == ["fails", "splits"], plain(text)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("tls_ca", "-----BEGIN PRIVATE KEY-----"),
        ("tls_certificate", "-----BEGIN EC PRIVATE KEY-----"),
        ("tls_server_name", ".example.com"),
    ],
)
def test_misplaced_key_or_invalid_server_name_is_not_saved(
    as_root, temporary_encryption_key: None, name: str, value: str
) -> None:
    fields = {"name": "one", "environment": "staging", "colour": "teal", "endpoints": "https://h:1"}
    fields |= {"tls_certificate": "certificate", "tls_key": "key", name: value}
    assert name in errors(as_root.post(reverse("new_cluster"), fields))


def test_invalid_certificate_is_reported_before_connecting(as_root, server: ServerProcess) -> None:
    text = run_connection_test(as_root, server.client_url, tls_certificate="no certificate")
    assert states(text) == ["invalid"] and "certificate" in text
    text = run_connection_test(as_root, "nonsense://x")
    assert states(text) == ["invalid"]


def test_connection_test_does_not_claim_a_login_while_authentication_is_off(
    as_root, server: ServerProcess
) -> None:
    text = run_connection_test(as_root, server.client_url, etcd_user="nobody", etcd_password="x")
    assert states(text) == ["works", "auth-off"] and "Connected as" not in plain(text)


def test_connection_test_fails_if_its_tls_settings_are_ignored(
    as_root, server: ServerProcess
) -> None:
    text = run_connection_test(as_root, server.client_url, tls_ca=Authority().certificate.decode())
    assert states(text) == ["invalid"] and "nothing is encrypted" in plain(text)


@pytest.mark.integration
def test_connection_test_works_without_scripts(
    as_root, server: ServerProcess, temporary_encryption_key: None
) -> None:
    user = {"etcd_user": "rita", "etcd_password": "sesame"}
    text = run_connection_test(as_root, server.client_url, in_page=True, **user)
    assert select(text, "form #probe") and states(text) == ["emptied", "works", "auth-off"]
    assert "sesame" not in text


def test_testing_an_edited_connection_does_not_save_the_changes(
    as_root, server: ServerProcess
) -> None:
    cluster = Cluster.objects.create(slug="one", name="one", endpoints="http://127.0.0.1:1")
    response = as_root.post(
        reverse("edit_cluster", args=["one"]),
        {
            "name": "one",
            "environment": "production",
            "colour": "teal",
            "endpoints": server.client_url,
            "test": "1",
        },
        headers={"HX-Request": "true"},
    )
    assert "Passed Connection test" in plain(response.text)
    cluster.refresh_from_db()
    assert (cluster.endpoints, cluster.environment) == ("http://127.0.0.1:1", "development")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changed", "is_sent"),
    [
        ({}, True),
        ({"endpoints": "https://10.0.0.2:2379"}, True),
        ({"endpoints": "https://10.0.0.1:2379 https://10.0.0.2:2379 https://10.0.0.3:2379"}, False),
        ({"endpoints": "http://10.0.0.1:2379", "tls_ca": ""}, False),
        ({"tls_ca": Authority("another").certificate.decode()}, False),
        ({"tls_server_name": "another"}, False),
        ({"endpoints": "https://10.0.0.3:2379", "etcd_password": "typed again"}, True),
        ({"endpoints": "https://10.0.0.3:2379", "etcd_user": ""}, True),
    ],
)
@pytest.mark.parametrize("button", ["test", "save"])
def test_stored_password_is_not_used_for_another_server(
    as_root,
    temporary_encryption_key: None,
    monkeypatch,
    button: str,
    changed: dict[str, str],
    is_sent: bool,
) -> None:
    probed: list[Cluster] = []
    monkeypatch.setattr(views, "probe", lambda cluster: probed.append(cluster))
    ca = Authority().certificate.decode()
    fields = {
        "name": "one",
        "environment": "staging",
        "colour": "teal",
        "endpoints": "https://10.0.0.1:2379 https://10.0.0.2:2379",
        "etcd_user": "rita",
        "tls_ca": ca.replace("\n", "\r\n"),
    }
    as_root.post(reverse("new_cluster"), fields | {"etcd_password": "sesame"})
    Cluster.objects.update(tls_ca=ca)
    response = as_root.post(reverse("edit_cluster", args=["one"]), fields | changed | {button: "1"})
    is_refused = "etcd_password" in errors(response) or "invalid" in states(response)
    assert is_refused is not is_sent
    assert len(probed) == (is_sent and button == "test")
    assert (response.status_code == 422) is not is_sent


def test_only_console_admins_can_test_connections(cluster, server) -> None:
    """Otherwise any user could make the console connect to arbitrary addresses."""
    from console.domain.roles import Role

    olga = browser_of(make_account("olga", cluster, Role.ADMIN))
    response = olga.post(reverse("new_cluster"), {"endpoints": server.client_url, "test": "1"})
    assert response.status_code == 403


def test_production_connection_is_red_by_default(as_root) -> None:
    [default] = select(as_root.get(reverse("new_cluster")), "[name=colour][checked]")
    fields = {"name": "live", "environment": "production", "endpoints": "http://127.0.0.1:1"}
    as_root.post(reverse("new_cluster"), fields | {"colour": default["value"]})
    assert Cluster.objects.get(name="live").colour == "red"


def test_stored_connection_with_ignored_tls_settings_still_works(as_viewer, store, prefix) -> None:
    Cluster.objects.update(tls_ca=Authority().certificate.decode())
    store.put(prefix, b"still readable")
    assert "still readable" in as_viewer.get(reverse("key", args=["one"]), {"key": prefix}).text
