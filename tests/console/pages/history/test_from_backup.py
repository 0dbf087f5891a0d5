"""History's continuation in the continuous backup."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from django.urls import reverse

from console.backups import backup_changes, snapshot_directory
from console.backups.continuous_backup import directory_of
from console.cluster_api import Reader
from console.domain.byte_text import show
from console.domain.roles import Role
from console.jobs import runner
from console.models import Cluster
from console.pages.backups import views_changes
from kvserver.backup import index, init_backup, open_target
from kvserver.client import Delete, Put
from kvserver.client.key_ranges import prefix_range
from tests.backup.helpers import SECONDS_MAX, backing_up, write_series
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import revisions, select, states, text_of, texts
from tests.console.support.previews import apply, ask, values
from tests.support.members.servers import wait_until
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration

HISTORY, KEY_HISTORY, BACKUP = (
    reverse(name, args=["one"]) for name in ("history", "key_history", "backup_history")
)
LINK = "[data-fact=backup-link]"
START = 1_700_000_000


@pytest.fixture
def folder(db, cluster, settings, tmp_path, monkeypatch) -> Path:
    """The place of the connection's backup."""
    settings.CONSOLE_DIR = tmp_path
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    monkeypatch.setattr(views_changes, "SEARCH_SECONDS", SECONDS_MAX)
    monkeypatch.setattr(backup_changes, "VALUES_SECONDS", SECONDS_MAX)
    # Earlier tests may have filled the shared cluster.
    monkeypatch.setattr(backup_changes, "LISTED_SNAPSHOT_BYTES_MAX", 2**40)
    snapshot_directory.prepare(cluster)
    return directory_of(cluster) / "1"


@contextmanager
def recorded(store, folder: Path) -> Iterator[None]:
    """Back up the writes of the block, and then compact them."""
    with backing_up(store.client, open_target(str(folder))):
        yield
    store.client.compact(store.put(b"after the backup", b""))


def href(page, selector: str) -> str:
    return str(select(page, selector)[0]["href"])


def test_link_leads_from_the_compaction_to_the_same_rows(folder, store, prefix, as_admin) -> None:
    key = prefix + b"config"
    store.put(key, b'{"pool": 1, "password": "hunter1"}')
    query = {"prefix": show(prefix)}
    with recorded(store, folder):
        store.put(key, b'{"pool": 2, "password": "hunter2"}')
        store.client.txn([], [Put(prefix + b"<b>", b"<script>"), Put(prefix + b"a", b"1")])
        store.delete(key)
        before = as_admin.get(HISTORY, query)
        # An earlier test may have compacted the shared cluster.
        compacted = Reader(Cluster.objects.get()).compacted(prefix_range(prefix), store.revision())
        assert bool(select(before, LINK)) == (compacted > 1)
    page = as_admin.get(href(as_admin.get(HISTORY, query), LINK))
    for part in (".change-title", ".change-keys"):
        assert texts(page, part) == texts(before, part)[:3]
    assert texts(page, "[data-fact=author]") == ["127.0.0.1"] * 3
    assert "backup-begins" in states(page)
    for link in select(page, ".change-title a"):
        details = as_admin.get(link["href"])
        assert select(details, "section.change .diff")
        assert "hunter" not in details.text and "<script>" not in details.text
    of_key = as_admin.get(href(as_admin.get(KEY_HISTORY, {"key": show(key)}), LINK))
    assert len(select(of_key, ".change-title")) == 2


def test_backup_names_the_account_of_a_change_in_the_console(
    folder, store, prefix, as_admin, as_editor
) -> None:
    with recorded(store, folder):
        as_editor.post(reverse("new_key", args=["one"]), {"key": show(prefix), "value": "v"})
        store.put(prefix, b"from another client")
    page = as_admin.get(BACKUP, {"key": show(prefix), "author": "eddie"})
    assert texts(page, "[data-fact=author]") == ["127.0.0.1 (for eddie)"]
    assert "(for eddie)" in call("blame", show(prefix), f"--backup={folder}").out


def test_moved_keys_link_to_their_job(folder, store, prefix, as_admin) -> None:
    store.put(prefix + b"old/a", b"v")
    with recorded(store, folder):
        preview = ask(as_admin, "move_keys", prefix=prefix + b"old/", target=prefix + b"new/")
        job = apply(as_admin, preview)
    page = as_admin.get(BACKUP, {"prefix": show(prefix + b"old/")})
    assert href(page, "[data-fact=move]") == job.request["PATH_INFO"]


def test_restore_writes_only_what_the_revision_replaced(folder, store, prefix, as_admin) -> None:
    store.put(prefix + b"deleted", b"in the snapshot")
    with recorded(store, folder):
        store.put(prefix + b"changed", b"old")
        store.put(prefix + b"other", b"old")
        writes = [Put(prefix + b"changed", b"new"), Put(prefix + b"created", b"new")]
        store.client.txn([], [*writes, Delete(prefix + b"deleted")])
    store.put(prefix + b"other", b"new")
    page = as_admin.get(BACKUP, {"prefix": show(prefix)})
    [restore] = select(page, "a[aria-label^='Restore previous']")  # not for the two creations
    preview = as_admin.get(restore["href"], follow=True)
    assert "Keys that this revision created are kept." in preview.text
    apply(as_admin, preview)
    assert values(prefix) == {
        b"changed": b"old",
        b"created": b"new",
        b"deleted": b"in the snapshot",
        b"other": b"new",
    }


@pytest.mark.parametrize("is_mixed", [False, True])
def test_restore_is_held_back_if_an_item_would_keep_a_newer_key(
    folder, store, prefix, as_admin, is_mixed: bool
) -> None:
    paths = [prefix + b"l/0/path", prefix + b"l/1/path"]
    public = prefix + b"l/1/public"
    store.put_all(dict.fromkeys(paths if is_mixed else [*paths, public], b"old"))
    with recorded(store, folder):
        store.put_all(dict.fromkeys([*paths, public] if is_mixed else paths, b"new"))
    page = as_admin.get(BACKUP, {"prefix": show(prefix)})
    preview = as_admin.get(href(page, "a[aria-label^='Restore previous']"), follow=True)
    assert ("l/1/public behind" in preview.text) == is_mixed
    assert ("No key is selected" in preview.text) == is_mixed


def test_link_and_pages_are_only_for_those_who_may_open_the_backup(
    folder, store, prefix, cluster, as_admin, as_editor
) -> None:
    as_operator = browser_of(make_account("olga", cluster, Role.OPERATOR))
    store.client.compact(store.put(prefix, b"v"))
    pages = [(HISTORY, {"prefix": show(prefix)}), (KEY_HISTORY, {"key": show(prefix)})]
    assert not any(select(as_admin.get(*page), LINK) for page in pages)
    assert as_admin.get(BACKUP).status_code == 404
    write_series(open_target(str(folder)), START, range(2, 6), [2])
    assert all(select(as_operator.get(*page), LINK) for page in pages)
    assert not any(select(as_editor.get(*page), LINK) for page in pages)
    for name in ("backup_history", "backup_revision", "backup_restore"):
        url = reverse(name, args=["one"])
        assert as_operator.get(url, {"revision": 4}, follow=True).status_code == 200
        assert as_editor.get(url, {"revision": 4}).status_code == 403


@pytest.mark.parametrize("seconds", [SECONDS_MAX, -1])
def test_pages_lead_to_every_change_however_little_time_each_has(
    folder, as_admin, monkeypatch, seconds: float
) -> None:
    monkeypatch.setattr(views_changes, "SEARCH_SECONDS", seconds)
    monkeypatch.setattr(index, "FILES_MAX", 8)
    target = open_target(str(folder))
    write_series(target, START, range(2, 50), [2])
    write_series(target, START + 1000, range(60, 70), [60])
    write_series(target, START + 2000, range(65, 68), [65], timeline=2)
    pages = [as_admin.get(BACKUP)]
    while select(pages[-1], "a[rel=next]"):
        pages.append(as_admin.get(href(pages[-1], "a[rel=next]")))
    listed = [number for page in pages for number in revisions(page.text)]
    assert listed == [67, 66, *range(69, 60, -1), *range(49, 2, -1)]
    assert sum("missing-changes" in states(page) for page in pages) == 1
    assert "earlier-timeline" in states(pages[1]) and "earlier-timeline" not in states(pages[0])
    empty = as_admin.get(BACKUP, {"timeline": "1-1", "at": 49, "text": "x"})
    assert ("searching" in states(empty)) == (seconds < 0)


def test_filters_apply_and_wrong_ones_are_refused(folder, as_admin) -> None:
    write_series(open_target(str(folder)), START, range(2, 20), [2])
    assert revisions(as_admin.get(BACKUP, {"since": 5, "until": 7}).text) == [7, 6, 5]
    assert revisions(as_admin.get(BACKUP, {"until": "2023-11-14T22:13:45Z"}).text) == [4, 3]
    for query in ({"hide": "k"}, {"author": "ada"}, {"prefix": "x"}, {"since": "1h"}):
        assert "no-changes" in states(as_admin.get(BACKUP, query))
    assert as_admin.get(BACKUP, {"since": "soon"}).status_code == 400
    assert as_admin.get(BACKUP, {"timeline": "1-9"}).status_code == 404
    details = reverse("backup_revision", args=["one"])
    for query, status in [("", 404), ("revision=99", 404), ("revision=x", 400)]:
        assert as_admin.get(f"{details}?{query}").status_code == status


def test_backup_that_ends_before_the_compaction_says_so(folder, store, prefix, as_admin) -> None:
    with recorded(store, folder):
        end = store.put(b"other", b"")
    query = {"prefix": show(prefix)}
    page = as_admin.get(href(as_admin.get(HISTORY, query), LINK))
    assert "backup-ends-early" in states(page) and "match these filters" not in page.text
    for position in ({}, {"at": end}, {"at": end + 1, "until": end}, {"until": end + 1}):
        page = as_admin.get(BACKUP, query | position)
        assert "backup-ends-early" not in states(page) and "match these filters" in page.text


def test_missing_backup_is_told_apart_from_an_empty_one(folder, as_admin) -> None:
    init_backup(open_target(str(folder)))
    assert "has stored nothing yet" in as_admin.get(BACKUP).text
    shutil.rmtree(folder)
    assert "unmounted, moved or deleted" in as_admin.get(BACKUP).text


def test_value_that_is_slow_to_find_is_linked_instead_of_guessed(
    folder, as_admin, monkeypatch
) -> None:
    monkeypatch.setattr(backup_changes, "LISTED_SNAPSHOT_BYTES_MAX", 0)
    write_series(open_target(str(folder)), START, range(2, 5), [2])
    page = as_admin.get(BACKUP)
    assert states(page).count("not-compared") == 1
    diff = text_of(as_admin.get(href(page, "[data-state=not-compared]")), ".diff")
    assert "v2" in diff and "v3" in diff


def test_lost_values_hide_no_change_and_are_reported(folder, store, prefix, as_admin) -> None:
    with recorded(store, folder):
        store.put(prefix, b"1")
        store.put(prefix, b"2")
    shutil.rmtree(folder / "changes")
    page = as_admin.get(BACKUP, {"key": show(prefix)})
    assert states(page).count("not-compared") == 2
    assert "damaged" in states(as_admin.get(href(page, "[data-state=not-compared]")))
    restore = as_admin.get(href(page, "a[aria-label^='Restore previous']"))
    assert restore.status_code == 404 and "is missing or damaged" in restore.text


def test_expired_lease_is_the_reason_in_the_cluster_and_in_the_backup(
    folder, store, prefix, as_admin
) -> None:
    query = {"key": show(prefix)}
    with recorded(store, folder):
        store.put(prefix, b"v", store.grant_lease(1))
        wait_until(lambda: not store.client.range(prefix).kvs, SECONDS_MAX, "the lease expires")
        pages = [as_admin.get(HISTORY, query), as_admin.get(KEY_HISTORY, query)]
    for page in [*pages, as_admin.get(BACKUP, query)]:
        assert text_of(page, "[data-state=unknown-authors]").endswith(": a lease expired.")
