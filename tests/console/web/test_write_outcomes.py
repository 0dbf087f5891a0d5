"""Error pages and the audit log say what a failed request has done to the cluster."""

from __future__ import annotations

import pytest

from console.audit_log import recorded
from console.cluster_api import Reader, Unreachable, Writer
from console.jobs.worker import Actor
from console.models import Account, AuditRow
from kvserver.client import CallFailed
from kvserver.client.transport import Transport
from kvserver.errors import Code
from tests.console.support.pages import select

pytestmark = pytest.mark.integration


def outcome(response) -> str:
    [failure] = select(response, "#failure")
    return str(failure["data-outcome"])


@pytest.mark.parametrize(
    ("code", "message", "was_sent", "shown", "audited"),
    [
        (Code.UNAVAILABLE, "no endpoint answers", False, "unchanged", "failed"),
        (Code.DEADLINE_EXCEEDED, "Deadline Exceeded", True, "unknown", "sent"),
        (Code.RESOURCE_EXHAUSTED, "Received message larger than max", True, "unknown", "sent"),
    ],
)
def test_failed_write_is_unknown_unless_it_was_refused(
    as_editor, prefix, monkeypatch, code, message, was_sent, shown, audited
) -> None:
    def fail(*_: object) -> None:
        raise CallFailed(code, message, "", was_sent=was_sent, is_write=True)

    monkeypatch.setattr(Transport, "write", fail)
    response = as_editor.post("/c/one/keys/new", {"key": prefix.decode(), "value": "v"})
    assert outcome(response) == shown
    assert AuditRow.objects.latest("id").outcome == audited


def test_page_after_a_write_does_not_deny_the_write(as_editor, store, prefix, monkeypatch) -> None:
    def fail(*_: object) -> None:
        raise Unreachable("UNAVAILABLE", "", "")

    saved = as_editor.post("/c/one/keys/new", {"key": prefix.decode(), "value": "v"})
    monkeypatch.setattr(Reader, "_read", fail)
    assert outcome(as_editor.get(saved.headers["Location"])) == ""
    assert store.get(prefix).value == b"v"


@pytest.mark.parametrize("error", [Unreachable("UNAVAILABLE", "", ""), ValueError()])
def test_error_after_a_write_is_audited_as_done(as_editor, cluster, prefix, error) -> None:
    writer, actor = Writer(cluster), Actor(Account.objects.get(), cluster, {})
    with pytest.raises(type(error)), recorded(actor, "put key", "", writer=writer):
        writer.put(prefix, b"v", base_mod_revision=0)
        raise error
    assert AuditRow.objects.latest("id").outcome == "done"
