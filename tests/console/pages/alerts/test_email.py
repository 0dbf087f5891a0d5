"""Alerts by email, sent to a real SMTP server."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from console.monitoring.senders import SendError, describe, send
from console.pages.alerts.forms import EMAIL_EXAMPLE
from kvserver.testing.ports import free_port
from tests.console.support.mail_server import running_mail_server
from tests.support.access.certificates import Authority
from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.integration

PAYLOAD = {
    "key": "prod/quorum-lost/5be0c1a97f42",
    "state": "firing",
    "severity": "critical",
    "cluster": "prod",
    "title": "No quorum",
    "description": "There is no leader.",
    "url": "https://ops.example.com/c/prod",
    "started_at": "2026-03-02T18:20:05Z",
}
SERVER_TEXT = "internal-detail error=418"


@pytest.fixture
def tls(tmp_path: Path, monkeypatch) -> ssl.SSLContext:
    """The TLS settings of a server whose certificate this process trusts."""
    authority = Authority()
    ca, _ = authority.identity.write(tmp_path, "ca")
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("mail", "127.0.0.1").write(tmp_path, "mail"))
    return context


def address(port: int) -> str:
    return EMAIL_EXAMPLE.replace("smtp.example.com:587", f"127.0.0.1:{port}")


def without_password(url: str) -> str:
    return url.replace("mailtos://USER:PASSWORD@", "mailto://")


def error_of(url: str) -> str:
    with pytest.raises(SendError) as raised:
        send(url, PAYLOAD)
    assert "internal-detail" not in str(raised.value) and "418" not in str(raised.value)
    return str(raised.value)


def test_example_of_the_form_and_the_guide_delivers_a_message(tls) -> None:
    assert EMAIL_EXAMPLE in (REPOSITORY / "docs/guides/monitoring.md").read_text()
    assert describe(EMAIL_EXAMPLE) == "E-Mail"
    with running_mail_server(tls) as server:
        send(address(server.port), PAYLOAD)
    [message] = server.received
    assert message["To"] == "oncall@example.com" and "keydeck@example.com" in message["From"]


@pytest.mark.parametrize(("state", "has_start"), [("firing", 1), ("resolved", 1), ("test", 0)])
def test_message_says_when_the_problem_began(tls, state: str, has_start: int) -> None:
    with running_mail_server(tls) as server:
        send(address(server.port), PAYLOAD | {"state": state})
    text = server.received[0].get_body(["plain"]).get_content()
    assert text.count("began on 2026-03-02 at 18:20:05 UTC") == has_start


@pytest.mark.parametrize(
    ("command", "code", "kind"),
    [
        ("CONNECT", 554, "refused the connection"),
        ("AUTH", 535, "user name or password"),
        ("MAIL", 550, "sender"),
        ("RCPT", 554, "recipient"),
        ("MESSAGE", 552, "didn't accept the message"),
    ],
)
def test_rejection_is_reported_with_its_kind_and_code(tls, command, code, kind) -> None:
    with running_mail_server(tls, **{command: f"{code} {SERVER_TEXT}"}) as server:
        error = error_of(address(server.port))
    assert kind in error and f"SMTP {code}" in error


@pytest.mark.parametrize("command", ["MAIL", "RCPT"])
def test_server_that_requires_starttls_is_reported_with_the_scheme(command: str) -> None:
    reply = f"530 5.7.0 Must issue a STARTTLS command first {SERVER_TEXT}"
    with running_mail_server(**{command: reply}) as server:
        error = error_of(without_password(address(server.port)))
    assert "requires encryption (SMTP 530). Use mailtos://" in error


def test_server_that_requires_a_password_is_not_reported_as_requiring_starttls(tls) -> None:
    with running_mail_server(tls, MAIL="530 5.7.0 Authentication required") as server:
        assert "requires a password" in error_of(address(server.port))


def test_server_without_authentication_is_reported(tls) -> None:
    with running_mail_server(tls) as server:
        server.replies["EHLO"] = "250-mail\r\n250 STARTTLS"
        assert "doesn't accept passwords" in error_of(address(server.port))


PLAIN_URLS = [
    "mailto://USER:PASSWORD@127.0.0.1:{}?from=a@example.com&to=b@example.com",
    "mailto://127.0.0.1:{}?user=USER&pass=PASSWORD&from=a@example.com&to=b@example.com",
    "mailtos://USER:PASSWORD@127.0.0.1:{}?mode=insecure&from=a@example.com&to=b@example.com",
    "deltachat://USER:PASSWORD@127.0.0.1:{}?from=a@example.com&to=b@example.com",
]


@pytest.mark.parametrize("url", PLAIN_URLS)
def test_password_of_a_plain_url_is_sent_after_starttls(tls, url: str) -> None:
    with running_mail_server(tls) as server:
        send(url.format(server.port), PAYLOAD)
    assert server.commands[:4] == ["EHLO", "STARTTLS", "EHLO", "AUTH"] and server.received


@pytest.mark.parametrize("url", PLAIN_URLS)
def test_password_is_not_sent_to_a_server_without_starttls(url: str) -> None:
    with running_mail_server() as server:
        error = error_of(url.format(server.port))
    assert "AUTH" not in server.commands
    assert "doesn't offer STARTTLS" in error and "password" in error


def test_password_is_sent_to_an_untrusted_server_only_with_verify_no(tls, monkeypatch) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")
    with running_mail_server(tls) as server:
        url = PLAIN_URLS[0].format(server.port)
        assert "certificate" in error_of(url) and "AUTH" not in server.commands
        send(f"{url}&verify=no", PAYLOAD)
    assert server.received


@pytest.mark.parametrize("offers_starttls", [False, True])
def test_relay_without_a_password_needs_no_tls(tls, monkeypatch, offers_starttls: bool) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")  # local relays often have a self-signed certificate
    with running_mail_server(tls if offers_starttls else None) as server:
        send(without_password(address(server.port)), PAYLOAD)
    assert server.received


def test_message_is_plain_text_with_its_line_breaks(tls) -> None:
    with running_mail_server(tls) as server:
        send(address(server.port), PAYLOAD | {"description": "<b>m1</b> & m2\nare down."})
    [message] = server.received
    assert message.get_body(["html"]) is None
    lines = message.get_body(["plain"]).get_content().splitlines()
    assert lines[:2] == ["<b>m1</b> & m2", "are down."] and lines[-1] == PAYLOAD["url"]


def test_closed_port_is_reported() -> None:
    assert "connection to the mail server failed" in error_of(address(free_port()))


def test_server_without_tls_is_reported() -> None:
    with running_mail_server() as server:
        assert "doesn't offer STARTTLS" in error_of(address(server.port))
        assert "TLS handshake" in error_of(f"{address(server.port)}&mode=ssl")


def test_untrusted_certificate_is_reported(tls, monkeypatch) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")
    with running_mail_server(tls) as server:
        assert "certificate" in error_of(address(server.port))
