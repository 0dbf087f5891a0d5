"""The requests that on-call and chat services get. A server on loopback stands in for them all."""

from __future__ import annotations

import json
from collections.abc import Iterator
from urllib.parse import urlsplit
from uuid import UUID

import pytest
from requests.adapters import HTTPAdapter

from console.encryption import encrypt
from console.models import NotificationTarget
from console.monitoring.deliveries import send_test
from console.monitoring.senders import SendError, send
from tests.console.support.webhook import Webhook, running_webhook

QUORUM = {
    "key": "prod/quorum-lost/5be0c1a97f42",
    "state": "firing",
    "severity": "critical",
    "cluster": "prod",
    "title": "No quorum",
    "description": "There is no leader.",
    "url": "https://ops.example.com/c/prod",
    "started_at": "2026-03-02T18:20:05Z",
}
FRAGMENTED = QUORUM | {"key": "staging/fragmented/9c1f0b6e2d7a", "severity": "warning"}
RESOLVED = {"state": "resolved", "description": "This problem is no longer detected."}
MARKUP = QUORUM | {"cluster": "<eu>_1_", "description": "*m1* <b> & @everyone\nis down"}
TOKEN = "a" * 32
INCIDENTS = {
    # address: the field with the incident's key, and the field and value that close it
    "pagerduty://routing@fake": ("dedup_key", "event_action", "resolve"),
    "splunk://team@fake": ("entity_id", "message_type", "RECOVERY"),
    "victorops://team@fake/shared?action=critical": ("entity_id", "message_type", "RECOVERY"),
    "pagertree://int_fakefake?tid=shared": ("id", "event_type", "resolve"),
    "signl4://fake?status=new": ("X-S4-ExternalID", "X-S4-Status", "resolved"),
    f"goalert://127.0.0.1/{UUID(int=1, version=4)}": ("dedup", "action", "close"),
    f"ilert://{TOKEN}": ("alertKey", "eventType", "RESOLVE"),
    f"squadcast://{TOKEN}?dedup=shared": ("event_id", "status", "resolve"),
    f"firehydrant://{TOKEN}": ("idempotency_key", "status", "CLOSED"),
    f"opsimate://{TOKEN}@127.0.0.1": ("id", "status", "resolved"),
    f"incidentio://{'A' * 26}/{TOKEN}": ("deduplication_key", "status", "resolved"),
}
OPSGENIE = {"opsgenie://fake": "/v2/alerts", "jira://fake": "/jsm/ops/integration/v2/alerts"}


@pytest.fixture(autouse=True)
def service(monkeypatch) -> Iterator[Webhook]:
    """The server that gets every request, whichever host the request names."""
    original = HTTPAdapter.send

    def send_to_loopback(adapter, request, **options):
        parts = urlsplit(request.url)
        request.url = parts._replace(scheme="http", netloc=urlsplit(hook.url).netloc).geturl()
        return original(adapter, request, **options | {"proxies": {}})

    with running_webhook() as hook:
        hook.response_body = b'{"requestId": "1", "ok": true}'
        monkeypatch.setattr(HTTPAdapter, "send", send_to_loopback)
        yield hook


@pytest.mark.parametrize("address", INCIDENTS)
def test_resolution_closes_only_the_incident_of_its_alert(service, address: str) -> None:
    key_field, action_field, closing = INCIDENTS[address]
    for payload in (FRAGMENTED, QUORUM, FRAGMENTED | RESOLVED):
        send(address, payload)
    assert [(sent[key_field], sent.get(action_field) == closing) for sent in service.received] == [
        (FRAGMENTED["key"], False),
        (QUORUM["key"], False),
        (FRAGMENTED["key"], True),
    ]


@pytest.mark.parametrize("address", OPSGENIE)
def test_opsgenie_incident_is_closed_by_its_alias(service, address: str) -> None:
    for payload in (FRAGMENTED, QUORUM, FRAGMENTED | RESOLVED):
        send(f"{address}/@ada/@bob?entity=etcd", payload)
    first, second, _ = service.received
    assert first["alias"] != second["alias"] and len(first["responders"]) == 2
    path = f"{OPSGENIE[address]}/{first['alias']}/close?identifierType=alias"
    assert service.requests[-1] == (path, "GenieKey fake")


@pytest.mark.parametrize("address", OPSGENIE)
def test_critical_alert_has_the_highest_priority_by_default(service, address: str) -> None:
    for options, payload in (("", QUORUM), ("", FRAGMENTED), ("?priority=2", QUORUM)):
        send(address + options, payload)
    assert service.values("priority") == [("P1",), ("P3",), ("P2",)]


def test_splunk_keeps_the_severity_that_the_address_chooses(service) -> None:
    send("splunk://team@fake?action=critical", FRAGMENTED)
    assert service.values("message_type") == [("CRITICAL",)]


@pytest.mark.parametrize("state", ["test", "resolved"])
@pytest.mark.parametrize("address", [*INCIDENTS, *OPSGENIE, "json://127.0.0.1?optional=yes"])
def test_rejected_message_does_not_count_as_delivered(service, address: str, state: str) -> None:
    service.statuses = [401]
    with pytest.raises(SendError, match="HTTP 401"):
        send(address, QUORUM | {"state": state})


def test_address_with_only_invalid_recipients_does_not_count_as_delivered() -> None:
    with pytest.raises(SendError, match="no valid email address"):
        send("resend://fake:keydeck@example.com/oncall", QUORUM)


def test_media_server_without_sessions_does_not_count_as_delivered(service, monkeypatch) -> None:
    service.response_body = b'{"AccessToken": "fake", "Id": "1"}'
    monkeypatch.setattr("apprise.plugins.emby.NotifyEmby.sessions", lambda *_, **__: {})
    monkeypatch.setattr("apprise.plugins.emby.NotifyEmby.logout", lambda *_, **__: True)
    with pytest.raises(SendError, match="No session"):
        send("emby://ada:fake@127.0.0.1", QUORUM)


def test_telegram_gets_escaped_html(service) -> None:
    send("tgram://123456:fake/1234", MARKUP)
    [sent] = service.received
    assert sent["parse_mode"] == "HTML"
    assert sent["text"].splitlines()[:3] == [
        "<b>[Critical] &lt;eu&gt;_1_: No quorum</b>",
        "*m1* &lt;b&gt; &amp; @everyone",
        "is down",
    ]


def test_slack_gets_escaped_text(service) -> None:
    service.response_body = b"ok"
    send("slack://T1/B2/C3", MARKUP)
    [sent] = service.received
    assert not sent["mrkdwn"] and "&lt;eu&gt;" in sent["attachments"][0]["title"]
    assert "*m1* &lt;b&gt; &amp; @everyone\nis down" in sent["attachments"][0]["text"]


@pytest.mark.parametrize(
    "address",
    [
        f"discord://1234567890/{TOKEN}",
        f"discord://1234567890/{TOKEN}?format=markdown",
        f"mmost://127.0.0.1/{TOKEN}",
        f"workflows://127.0.0.1/{TOKEN}/{TOKEN}",
        f"wxteams://{TOKEN * 3}",
    ],
)
def test_markdown_is_escaped_and_the_link_still_works(service, address: str) -> None:
    send(address, MARKUP)
    sent = json.dumps(service.received).replace("\\\\", "\\")
    assert r"\<eu\>\_1\_" in sent and r"\*m1\* \<b\>" in sent and "@everyone" not in sent
    assert "](https://ops.example.com/c/prod)" in sent


@pytest.mark.integration
@pytest.mark.parametrize(
    ("stored", "changed", "expected"),
    [
        ("http://127.0.0.1:8000", {}, "http://ops.test:8000"),
        ("http://127.0.0.1:8000", {"HTTPS": True}, "https://ops.test"),
        ("http://127.0.0.1:8000", {"TRUSTED_PROXIES": ["127.0.0.1"]}, "http://ops.test"),
        ("https://old.test:8443", {"HTTPS": True}, "https://ops.test:8443"),
    ],
)
def test_link_to_a_new_host_keeps_the_port_unless_a_proxy_was_added(
    db, service, settings, stored: str, changed: dict, expected: str
) -> None:
    for name, value in {"ALLOWED_HOSTS": ["ops.test"], **changed}.items():
        setattr(settings, name, value)
    fields = {"address_encrypted": encrypt(service.url), "level_min": 1, "base_url": stored}
    send_test(NotificationTarget.objects.create(**fields))
    assert service.values("url") == [(f"{expected}/alerts",)]
