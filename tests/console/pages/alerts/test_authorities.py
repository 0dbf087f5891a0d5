"""Which recipients' certificates the console trusts."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Sized
from contextlib import contextmanager
from pathlib import Path

import pytest

from console.monitoring.senders import SendError, send
from tests.console.support.mail_server import running_mail_server
from tests.console.support.webhook import running_webhook
from tests.support.access.certificates import Authority, Identity
from tests.support.access.machine_trust import (
    ACCEPTED_CHAINS,
    PLACES,
    REFUSED_CHAINS,
    install_authority,
    install_chain,
)

COMPANY = Authority("company")
PAYLOAD = {
    "key": "prod/quorum-lost/5be0c1a97f42",
    "state": "firing",
    "severity": "critical",
    "cluster": "prod",
    "title": "No quorum",
    "description": "Socket Exception: certificate verify failed: error=418",
    "url": "https://ops.example.com/c/prod",
    "started_at": "2026-03-02T18:20:05Z",
}


@pytest.fixture
def tls(tmp_path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*COMPANY.issue("recipient", "127.0.0.1").write(tmp_path, "recipient"))
    return context


@pytest.fixture(params=["https", "mmosts"])
def recipient(request, tls) -> Iterator[tuple[str, Sized]]:
    """The address of a webhook or of a Mattermost server, and the messages that it has received."""
    with running_webhook(tls=tls) as hook:
        yield f"{request.param}://127.0.0.1:{hook.server_port}/s3cret", hook.received


@pytest.mark.parametrize("place", PLACES)
def test_ca_of_the_machine_is_trusted(recipient, tmp_path, monkeypatch, place) -> None:
    address, received = recipient
    install_authority(COMPANY, place, tmp_path, monkeypatch)
    send(address, PAYLOAD)
    assert len(received) == 1


@pytest.mark.parametrize("place", PLACES)
def test_email_trusts_the_ca_of_the_machine(tls, tmp_path, monkeypatch, place) -> None:
    install_authority(COMPANY, place, tmp_path, monkeypatch)
    with running_mail_server(tls) as server:
        send(f"mailtos://127.0.0.1:{server.port}?from=a@example.com&to=b@example.com", PAYLOAD)
    assert len(server.received) == 1


@contextmanager
def running_recipient(scheme: str, identity: Identity, files: Path) -> Iterator[tuple[str, Sized]]:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*identity.write(files, "recipient"))
    if scheme == "mailtos":
        with running_mail_server(tls) as server:
            address = f"mailtos://127.0.0.1:{server.port}?from=a@example.com&to=b@example.com"
            yield address, server.received
    else:
        with running_webhook(tls=tls) as hook:
            yield f"{scheme}://127.0.0.1:{hook.server_port}/s3cret", hook.received


@pytest.mark.parametrize("scheme", ["https", "mmosts", "mailtos"])
@pytest.mark.parametrize("case", ACCEPTED_CHAINS)
def test_chain_is_accepted_on_every_python(scheme, case, tmp_path, monkeypatch) -> None:
    identity = install_chain(case, tmp_path, monkeypatch)
    with running_recipient(scheme, identity, tmp_path) as (address, received):
        send(address, PAYLOAD)
    assert len(received) == 1


@pytest.mark.parametrize("scheme", ["https", "mmosts", "mailtos"])
@pytest.mark.parametrize("case", REFUSED_CHAINS)
def test_invalid_chain_is_refused(scheme, case, tmp_path, monkeypatch) -> None:
    identity = install_chain(case, tmp_path, monkeypatch)
    reason = "certificate isn't valid" if scheme == "mailtos" else REFUSED_CHAINS[case]
    with (
        running_recipient(scheme, identity, tmp_path) as (address, received),
        pytest.raises(SendError, match=reason),
    ):
        send(address, PAYLOAD)
    assert not received


def test_untrusted_certificate_is_named_until_its_ca_is_installed(
    recipient, tmp_path, monkeypatch
) -> None:
    address, received = recipient
    install_authority(Authority(), "file", tmp_path, monkeypatch)
    with pytest.raises(SendError, match=r"not trusted: unable to get local issuer certificate$"):
        send(address, PAYLOAD)
    assert not received
    (tmp_path / "cert.pem").write_bytes(COMPANY.certificate)
    send(address, PAYLOAD)
    assert len(received) == 1


def test_wrong_host_is_named_without_the_address(recipient, tmp_path, monkeypatch) -> None:
    install_authority(COMPANY, "file", tmp_path, monkeypatch)
    with pytest.raises(SendError, match=r"not trusted: Hostname mismatch$"):
        send(recipient[0].replace("127.0.0.1", "localhost"), PAYLOAD)


def test_configured_ca_replaces_those_of_the_machine(recipient, tmp_path, monkeypatch) -> None:
    install_authority(COMPANY, "file", tmp_path, monkeypatch)
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(Authority().identity.write(tmp_path, "other")[0]))
    with pytest.raises(SendError, match="not trusted"):
        send(recipient[0], PAYLOAD)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_service_url_can_turn_off_the_verification(tls) -> None:
    with running_webhook(tls=tls) as hook:
        send(f"mmosts://127.0.0.1:{hook.server_port}/s3cret?verify=no", PAYLOAD)
    assert len(hook.received) == 1


def test_text_of_the_alert_is_not_taken_for_the_cause() -> None:
    with running_webhook(500) as hook, pytest.raises(SendError, match=r"^HTTP 500$"):
        send(f"mmost://127.0.0.1:{hook.server_port}/s3cret", PAYLOAD)
