"""Filtering, paging and export of the audit log."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest
from django.urls import reverse

from console.models import AuditRow, Cluster
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.html_forms import form_with
from tests.console.support.pages import errors, streamed, texts

HOSTILE = "<script>alert(1)</script>"


@pytest.fixture
def as_root(db):
    return browser_of(make_account("root"))


@pytest.fixture
def rows(db) -> None:
    for day, account_name, cluster, action, outcome in (
        (1, "olga", "east", "put", "done"),
        (2, "olga", "west", "delete", "refused"),
        (3, "vera", "east", "put", "conflict"),
        (3, HOSTILE, "east", "compact", "done"),
    ):
        row = AuditRow.objects.create(
            account_name=account_name,
            cluster_name=cluster,
            action=action,
            target=f"key-{day}",
            outcome=outcome,
            command="etcdctl put a b",
            revision_before=2**60,
            revision_after=2**60 + 1,
        )
        AuditRow.objects.filter(pk=row.pk).update(at=datetime(2026, 5, day, 23, 59, tzinfo=UTC))


def exported_rows(browser, **query: str) -> list[str]:
    response = browser.get(reverse("audit_export"), query)
    assert response.headers["Content-Type"] == "application/x-ndjson"
    assert "attachment" in response.headers["Content-Disposition"]
    lines = streamed(response).decode().splitlines()
    return [json.loads(line)["target"] + " " + json.loads(line)["account"] for line in lines]


@pytest.mark.integration
@pytest.mark.usefixtures("rows")
def test_audit_rows_can_be_filtered_by_every_field(as_root) -> None:
    all_rows = [f"key-3 {HOSTILE}", "key-3 vera", "key-2 olga", "key-1 olga"]
    assert exported_rows(as_root) == all_rows
    assert exported_rows(as_root, account="olga") == ["key-2 olga", "key-1 olga"]
    assert exported_rows(as_root, cluster="west") == ["key-2 olga"]
    assert exported_rows(as_root, action="put") == ["key-3 vera", "key-1 olga"]
    assert exported_rows(as_root, outcome="refused") == ["key-2 olga"]
    assert exported_rows(as_root, since="2026-05-02", until="2026-05-02") == ["key-2 olga"]
    assert exported_rows(as_root, until="2026-05-01") == ["key-1 olga"]
    assert exported_rows(as_root, q="script") == [f"key-3 {HOSTILE}"]
    assert exported_rows(as_root, account="olga", outcome="done", q="key") == ["key-1 olga"]


def test_audit_search_finds_the_reason_of_a_change(as_root) -> None:
    AuditRow.objects.create(action="remove member", target="m3", detail="reason: ticket 4711")
    assert len(exported_rows(as_root, q="Ticket 4711")) == 1


def test_filter_by_cluster_finds_the_removal_of_its_connection(as_root) -> None:
    Cluster.objects.create(slug="north", name="north", endpoints="http://127.0.0.1:1")
    as_root.post(reverse("remove_cluster", args=["north"]))
    assert not Cluster.objects.exists()
    assert len(exported_rows(as_root, cluster="north", action="remove connection")) == 1


@pytest.mark.usefixtures("rows")
def test_audit_export_contains_the_revision_command_and_time_of_each_row(as_root) -> None:
    response = as_root.get(reverse("audit_export"), {"account": "vera"})
    row = json.loads(streamed(response))
    assert row["revision_before"] == str(2**60) and row["command"] == "etcdctl put a b"
    assert row["at"] == "2026-05-03T23:59:00+00:00"


@pytest.mark.usefixtures("rows")
def test_audit_page_applies_the_filter_and_escapes_html(as_root) -> None:
    text = as_root.get(reverse("audit"), {"cluster": "east", "since": "2026-05-03"}).text
    assert "key-3" in text and "key-1" not in text and "key-2" not in text
    assert "Export these rows" in text
    assert "/audit/export?cluster=east&amp;since=2026-05-03" in text
    assert HOSTILE not in text and "&lt;script&gt;" in text


@pytest.mark.usefixtures("rows")
@pytest.mark.parametrize("query", [{"since": "yesterday"}, {"until": "9999-12-31"}])
def test_invalid_date_in_the_audit_filter_is_reported(as_root, query) -> None:
    text = as_root.get(reverse("audit"), query).text
    assert errors(text) == set(query) and "key-1" in text


@pytest.mark.integration
def test_link_to_older_audit_rows_keeps_the_filter(as_root) -> None:
    for number in range(60):
        AuditRow.objects.create(account_name="a", action="put", target=f"{number}")
    AuditRow.objects.create(account_name="b", action="put", target="other")
    text = as_root.get(reverse("audit"), {"account": "a"}).text
    assert "?account=a&amp;before=" in text and "other" not in text


@pytest.mark.usefixtures("rows")
def test_audit_export_is_streamed_in_chunks(as_root, monkeypatch) -> None:
    monkeypatch.setattr("console.pages.audit.views.EXPORT_CHUNK_ROWS", 3)
    response = as_root.get(reverse("audit_export"))
    assert response.is_async, "under ASGI, Django buffers all of a synchronous iterator"
    assert len(streamed(response).splitlines()) == 4


@pytest.mark.integration
def test_cluster_filter_includes_roles_and_rows_from_before_a_rename(as_root) -> None:
    cluster = Cluster.objects.create(slug="east", name="east", endpoints="http://127.0.0.1:1")
    new_account = form_with(as_root.get(reverse("new_account")), "username")
    new_account.submit(as_root, {"username": "ada", f"role-{cluster.pk}": "2"})
    connection = form_with(as_root.get(reverse("edit_cluster", args=["east"])), "name")
    connection.submit(as_root, {"name": "west"})
    page = as_root.get(reverse("audit"), {"cluster": "west"})
    assert texts(page, ".what p") == ["Name: east → west", "east: no role → editor"]
    assert texts(page, "#cluster option") == ["All clusters", "west"]


def test_action_filter_includes_rows_with_the_earlier_name(as_root) -> None:
    for action in ("grant role", "grant etcd role"):
        AuditRow.objects.create(action=action)
    page = as_root.get(reverse("audit"), {"action": "grant etcd role"})
    assert len(texts(page, ".what")) == 2
    assert texts(page, "#action option") == ["All actions", "grant etcd role"]


def test_search_ignores_the_case_of_all_letters_and_takes_the_text_literally(as_root) -> None:
    for target in ("Ärger (1)", "Ärger 1"):
        AuditRow.objects.create(action="put", target=target)
    assert texts(as_root.get(reverse("audit"), {"q": "ärger (1"}), ".what .mono") == ["Ärger (1)"]


def test_search_finds_the_address_that_a_row_shows(as_root) -> None:
    for address in ("10.1.2.3", "10.9.9.9"):
        AuditRow.objects.create(action="put", target=address[-1], address=address)
    assert texts(as_root.get(reverse("audit"), {"q": "10.1.2.3"}), ".what .mono") == ["3"]


@pytest.mark.usefixtures("rows")
def test_invalid_filter_exports_nothing(as_root) -> None:
    query = {"since": "20270-01-01"}
    assert as_root.get(reverse("audit_export"), query).status_code == 400
    assert "/audit/export" not in as_root.get(reverse("audit"), query).text
