"""An account is shown as the author only of the revisions that it has created."""

from __future__ import annotations

from datetime import timedelta
from time import time

import pytest
from django.db.models import F
from django.utils.timezone import now

from console.audit_log import recorded
from console.cluster_api import Writer
from console.cluster_api.authors import AuthorLookup, RecordedAuthor
from console.jobs.worker import Actor
from console.models import Account, AuditRow, Authorship, Sample
from console.monitoring.authors import changes_of
from kvserver.client.txn import Delete, Get, Put, Txn, unchanged
from tests.console.support.pages import plain, select, texts

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


@pytest.fixture
def send(cluster, as_editor):
    """A function that sends a transaction as eddie, and records it as pages and jobs do."""

    def send_txn(txn: Txn) -> int:
        writer = Writer(cluster)
        actor = Actor(Account.objects.get(username="eddie"), cluster, {})
        with recorded(actor, "txn", "", writer=writer) as row:
            row.revision_after = writer.txn(txn).revision
        return row.revision_after

    return send_txn


def authors(browser, key: bytes, page: str = "key") -> list[str]:
    response = browser.get(f"/c/one/{page}", {"key": key.decode()})
    assert select(response, "[data-time]")
    return texts(response, "[data-fact=author]")


def test_account_is_the_author_of_its_put_and_its_delete(as_editor, send, prefix) -> None:
    send(Txn((), (Put(prefix, b"v"),)))
    assert authors(as_editor, prefix) == ["eddie"]
    send(Txn((), (Delete(prefix),)))
    for page in ("key/history", "watch"):
        assert authors(as_editor, prefix, page) == ["eddie", "eddie"]


def test_request_that_writes_nothing_makes_no_author(as_editor, cluster, store, send, prefix):
    revision = store.put(prefix, b"v")
    AuditRow.objects.create(
        cluster=cluster, account_name="eddie", outcome="done", revision_after=revision
    )
    send(Txn((), (Get(prefix),)))
    send(Txn((), (Delete(prefix + b"missing"),)))
    send(Txn((unchanged(prefix, 0),), (Put(prefix, b"v"),)))
    assert "eddie" not in authors(as_editor, prefix)
    assert not Authorship.objects.exists()


@pytest.mark.parametrize("difference", ["value", "cluster", "time"])
def test_record_of_a_reused_revision_number_is_ignored(
    as_editor, cluster, store, send, prefix, difference
) -> None:
    first = send(Txn((), (Put(prefix, b"v"),)))
    second = store.put(prefix, b"other" if difference == "value" else b"v")
    records = Authorship.objects.all()
    records.update(revision=second)
    if difference == "cluster":
        records.update(store_id="1")
    if difference == "time":  # the cluster was seen at a lower revision after the record was made
        records.update(at=F("at") - timedelta(minutes=5))
        seen = {"second": int(time()) - 60, "grain_seconds": 10, "is_up": True}
        Sample.objects.create(cluster=cluster, revision=first, is_leader=True, **seen)
    assert "eddie" not in authors(as_editor, prefix)


def test_account_that_only_the_members_recorded_is_shown_and_found(
    as_editor, cluster, server, prefix
) -> None:
    Writer(cluster, "zoë").put(prefix, b"v", base_mod_revision=0)  # as by another console
    for author, is_found in (("ZOË", server.is_keydeck), ("zo", False)):
        page = as_editor.get("/c/one/history", {"prefix": prefix.decode(), "author": author})
        assert ("by 127.0.0.1 (for zoë)" in plain(page.text)) == is_found


def test_time_without_any_record_is_called_unknown(cluster, store) -> None:
    assert changes_of(cluster, [2**40])[2**40].precision == "unknown"


def test_certificate_is_shown_with_its_address_and_found_by_both(
    as_editor, store, prefix, monkeypatch
) -> None:
    revision = store.put(prefix, b"v")
    recorded = {revision: RecordedAuthor(now(), "cert:apiserver", "10.0.0.7")}
    monkeypatch.setattr("console.cluster_api.authors._look_up", lambda *_: AuthorLookup(recorded))
    for author in ("", "cert:apiserver", "apiserver", "10.0.0.7"):
        page = as_editor.get("/c/one/history", {"prefix": prefix.decode(), "author": author})
        assert "by cert:apiserver from 10.0.0.7" in plain(page.text)
