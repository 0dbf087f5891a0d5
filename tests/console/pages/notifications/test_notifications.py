"""Notifications: a persistent problem is reported once, with a link to the relevant page."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.domain.cluster.verdict import Verdict
from console.encryption import encrypt
from console.models import AuditRow, Cluster, NotificationTarget
from console.monitoring import notifier as module
from console.monitoring.notifier import CHECKS_MIN, Notifier
from kvserver.client.diagnosis import Severity
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import errors

FULL = Verdict(
    Severity.DANGER, "Database full", "New values are rejected.", "Free up…", "free_space"
)
DOWN = Verdict(
    Severity.WARN, "m3 is down", "m3 does not respond.", "Replace…", "replace_member", "2a"
)
HEALTHY = Verdict(Severity.OK, "Healthy", "One member can fail without affecting writes.")


class NotifierDriver:
    """Runs the notifier with given verdicts, and records the messages that it sends."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent: list[tuple[str, str, str]] = []
        self.verdict = HEALTHY
        monkeypatch.setattr(module, "verdict_of", lambda snapshot: self.verdict)
        self.notifier = Notifier(self._send)
        # Send in the test's thread, because only that thread sees the test's transaction.
        monkeypatch.setattr(self.notifier._pool, "submit", lambda call, *args: call(*args))
        monkeypatch.setattr(module.connections, "close_all", lambda: None)

    def _send(self, address: str, title: str, text: str) -> bool:
        self.sent.append((address, title, text))
        return True

    def run(self, verdict: Verdict, times: int = CHECKS_MIN) -> list[str]:
        """Run the notifier `times` times with `verdict`, and return the titles that it sent."""
        self.verdict, before = verdict, len(self.sent)
        for _ in range(times):
            self.notifier()
        return [title for _, title, _ in self.sent[before:]]


@pytest.fixture
def target(db: None) -> NotificationTarget:
    Cluster.objects.create(slug="prod", name="prod", endpoints="http://127.0.0.1:1")
    return NotificationTarget.objects.create(
        name="on-call",
        address_encrypted=encrypt("json://hook"),
        level_min=1,
        base_url="https://console.example.com",
    )


def test_notifier_sends_one_message_for_a_lasting_problem_and_one_when_it_ends(
    target, monkeypatch
) -> None:
    driver = NotifierDriver(monkeypatch)
    assert driver.run(HEALTHY) == []
    assert driver.run(FULL, CHECKS_MIN - 1) == []
    assert driver.run(HEALTHY) == [], "it did not last"
    assert driver.run(FULL) == ["prod: Database full"]
    assert driver.run(FULL) == []
    address, _, text = driver.sent[-1]
    assert address == "json://hook"
    assert text.endswith("\nhttps://console.example.com/c/prod/maintenance/free-space")
    restarted = NotifierDriver(monkeypatch)
    assert restarted.run(FULL) == [], "a restarted console repeats nothing"
    assert restarted.run(HEALTHY) == ["prod: Healthy"]
    target.refresh_from_db()
    assert target.has_failed is False


def test_receiver_of_critical_notifications_gets_no_warnings(target, monkeypatch) -> None:
    NotificationTarget.objects.update(level_min=2)
    driver = NotifierDriver(monkeypatch)
    assert driver.run(DOWN) == []
    assert driver.run(FULL) == ["prod: Database full"]


@pytest.fixture
def webhook() -> Iterator[tuple[str, list[Any]]]:
    received: list[Any] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *args: object) -> None:
            pass

    server = HTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"json://127.0.0.1:{server.server_port}/hook", received
    server.shutdown()
    server.server_close()


@pytest.fixture
def as_root(db: None) -> Browser:
    return browser_of(make_account("root"))


def test_notification_target_is_added_tested_and_removed(as_root, webhook) -> None:
    address, received = webhook
    url = reverse("notifications")
    fields = {"name": "On-call", "address": address, "level": "2"}
    assert as_root.post(url, fields).status_code == 302
    target = NotificationTarget.objects.get()
    assert address not in target.address_encrypted
    page = as_root.get(url).text
    assert "On-call" in page and address not in page
    as_root.post(reverse("test_notification", args=[target.pk]))
    assert received[0]["title"] == "Keydeck: test"
    assert "http://testserver" in received[0]["message"]
    as_root.post(reverse("remove_notification", args=[target.pk]))
    assert not NotificationTarget.objects.exists()
    assert AuditRow.objects.count() == 2


def test_unsupported_notification_address_is_rejected(as_root) -> None:
    response = as_root.post(reverse("notifications"), {"name": "x", "address": "nonsense"})
    assert response.status_code == 422
    assert errors(response) == {"address"}
    assert not NotificationTarget.objects.exists()
