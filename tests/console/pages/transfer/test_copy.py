"""Comparing and copying keys between prefixes, revisions and backups."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.domain.byte_text import show
from console.jobs import runner as work
from console.models import AuditRow, Cluster, Snapshot
from console.pages.transfer import comparison, views_import
from tests.console.support.comparisons import apply, submit, values
from tests.console.support.pages import counts, errors, fact, links, texts
from tests.console.support.store import Store


@pytest.fixture(autouse=True)
def temporary_directories(settings, tmp_path) -> None:
    settings.CONSOLE_DIR = tmp_path
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"


@pytest.fixture(autouse=True)
def synchronous_jobs(monkeypatch) -> None:
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))


def compare(browser, prefix: bytes, target: bytes, **more: str):
    form = {"source": "cluster:one", "prefix": show(prefix), "target": show(target), **more}
    return browser.post(reverse("copy_keys", args=["one"]), form, follow=True)


def test_copy_with_the_delete_option_makes_the_target_prefix_equal_to_the_source(
    as_editor, store: Store, prefix: bytes
) -> None:
    source, target = prefix + b"staging/", prefix + b"production/"
    for key, value in ((b"a", b"1"), (b"b", b"2")):
        store.put(source + key, value)
    for key, value in ((b"a", b"0"), (b"b", b"2"), (b"old", b"3")):
        store.put(target + key, value)
    plan = compare(as_editor, source, target, deletes="on")
    assert counts(plan) == {"created": 0, "changed": 1, "deleted": 1, "same": 1}
    apply(as_editor, plan)
    assert values(target) == {b"a": b"1", b"b": b"2"}


def test_earlier_revision_can_be_copied_elsewhere(as_editor, store: Store, prefix: bytes) -> None:
    source, target = prefix + b"a/", prefix + b"b/"
    revision = store.put(source + b"key", b"old")
    store.put(source + b"key", b"new")
    plan = compare(as_editor, source, target, revision=str(revision))
    apply(as_editor, plan)
    assert values(target) == {b"key": b"old"}


def test_prefix_is_restored_from_a_backup(as_admin, store: Store, prefix: bytes) -> None:
    store.put(prefix + b"lost", b"1")
    store.put(prefix + b"changed", b"1")
    as_admin.post(reverse("save_snapshot", args=["one"]))
    backup = Snapshot.objects.get(cluster=Cluster.objects.get(slug="one"), state="verified")
    store.delete(prefix + b"lost")
    store.put(prefix + b"changed", b"2")
    plan = compare(as_admin, prefix, prefix, source=f"backup:{backup.pk}")
    apply(as_admin, plan)
    assert values(prefix) == {b"lost": b"1", b"changed": b"1"}


@pytest.mark.parametrize(
    "fields", [{}, {"source": "cluster:none"}, {"source": "backup:1"}, {"revision": "x"}]
)
def test_copy_from_an_invalid_source_is_rejected(
    as_editor, store: Store, prefix: bytes, fields
) -> None:
    """Without other fields, the source is invalid because it is the target."""
    store.put(prefix + b"a", b"v")
    response = compare(as_editor, prefix, b"/elsewhere/" if fields else prefix, **fields)
    assert (response.status_code, errors(response)) == (422, {"source"})


def test_copy_from_an_empty_source_is_rejected(as_editor, store: Store) -> None:
    response = compare(as_editor, b"/nothing/", b"/nothing/", revision=str(store.revision()))
    assert response.status_code == 422
    assert errors(response) == {"source"}


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("is_job", [False, True])
def test_selection_survives_paging_and_only_selected_keys_are_written(
    as_editor, store: Store, prefix: bytes, monkeypatch, is_job: bool
) -> None:
    monkeypatch.setattr(comparison, "PAGE_DIFFERENCES", 2)
    source, target = prefix + b"staging/", prefix + b"prod/"
    for key in (b"a", b"b", b"c"):
        store.put(source + key, b"new")
    for key in (b"a", b"x", b"y"):
        store.put(target + key, b"old")
    if is_job:
        monkeypatch.setattr(views_import, "AT_ONCE_BYTES_MAX", 0)
    page = compare(as_editor, source, target, deletes="on")
    if is_job:
        page = as_editor.get(next(link for link in links(page) if "plan=" in link), follow=True)
    assert fact(page, "direction") == f"{show(source)} → {show(target)}"
    listed = []
    for checked, following in ((["1"], 2), (["2"], 3), (["4"], 1)):
        listed += texts(page, ".differences .check .mono")
        page = submit(as_editor, page, difference=checked, go=following)
    assert listed == [show(target) + name for name in "abcxy"]
    apply(as_editor, page)
    assert values(target) == {b"a": b"old", b"b": b"new", b"c": b"new", b"x": b"old"}


@pytest.mark.also_on_etcd
def test_copy_keeps_a_key_that_changed_after_the_comparison(
    as_editor, store: Store, prefix
) -> None:
    store.put(prefix + b"a/key", b"copied")
    page = compare(as_editor, prefix + b"a/", prefix + b"b/")
    store.put(prefix + b"b/key", b"theirs")
    apply(as_editor, page)
    assert values(prefix + b"b/") == {b"key": b"theirs"}


def test_replaced_comparison_and_empty_selection_write_nothing(
    as_editor, store: Store, prefix: bytes
) -> None:
    store.put(prefix + b"a/key", b"v")
    replaced = compare(as_editor, prefix + b"a/", prefix + b"b/")
    page = compare(as_editor, prefix + b"a/", prefix + b"c/")
    apply(as_editor, replaced, 410)
    apply(as_editor, page, 400, selection="-1")
    apply(as_editor, submit(as_editor, page, select="none"), 422)
    assert values(prefix) == {b"a/key": b"v"}


def test_comparison_is_audited_as_a_read_of_its_source(as_admin, store, cluster, prefix) -> None:
    Cluster.objects.create(slug="two", name="two", endpoints=cluster.endpoints)
    store.put(prefix + b"a/x", b"v")
    compare(as_admin, prefix + b"a/", prefix + b"b/", source="cluster:two")
    assert AuditRow.objects.get(action="compare keys").cluster_name == "two"
