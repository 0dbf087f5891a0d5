"""What Restore, Copy, Move and Delete each put into a preview."""

from __future__ import annotations

import tracemalloc

import pytest
from django.urls import reverse
from hypothesis import given, settings
from hypothesis import strategies as st

from console.backups.continuous_backup import directory_of
from console.cluster_api import Reader
from console.domain.byte_text import show
from console.domain.records import Key
from console.domain.transfer.differences import Caution
from console.jobs.transfer import write_job
from console.models import AuditRow, Cluster, Snapshot
from kvserver.admin import batches
from kvserver.admin.history.changes import paired
from kvserver.backup import open_target, save_snapshot
from tests.console.support.pages import counts, errors, select, states
from tests.console.support.previews import (
    apply,
    ask,
    effect,
    follow,
    listed,
    press,
    problem,
    values,
)

pytestmark = pytest.mark.integration


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("deletes", ["on", ""])
def test_folder_is_restored_to_a_revision(as_editor, store, put, prefix, deletes) -> None:
    revision = put("same changed gone reset", b"\xff old")
    before = values(prefix)
    put("changed added reset")
    put("reset", b"\xff old")
    store.delete(prefix + b"gone")
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=revision, deletes=deletes)
    assert listed(page, prefix) == ["added"] * bool(deletes) + ["changed", "gone"]
    apply(as_editor, page)
    assert values(prefix) == before | ({} if deletes else {b"added": b"v"})


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("is_included", [False, True])
def test_restore_changes_locks_only_on_request(as_editor, store, put, prefix, is_included) -> None:
    alive, ended = store.grant_lease(3600), store.grant_lease(3600)
    for name, lease in ((b"released", alive), (b"ended", ended), (b"held", alive)):
        store.put(prefix + name, b"old", lease)
    revision = put("setting", b"good")
    store.delete(prefix + b"released")
    store.client.revoke_lease(ended)
    for name in (b"held", b"taken"):
        store.put(prefix + name, b"new", alive)
    put("setting", b"bad")
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=revision, deletes="on")
    assert effect(page) == "Change 1 key"
    assert listed(page, prefix) == ["setting", "taken", "ended", "held", "released"]
    for _ in range(2 * is_included):
        page = press(as_editor, page, "Include")
    apply(as_editor, page)
    found = {
        name: (value, store.get(prefix + name).lease) for name, value in values(prefix).items()
    }
    assert found.pop(b"setting") == (b"good", 0)
    assert found == (
        {b"ended": (b"old", 0), b"held": (b"old", alive), b"released": (b"old", alive)}
        if is_included
        else {b"held": (b"new", alive), b"taken": (b"new", alive)}
    )


@pytest.mark.parametrize("way", ["revision", "snapshot", "second preview"])
def test_restored_permanent_keys_outlive_a_later_lease(as_admin, store, put, prefix, way) -> None:
    source = {"revision": put("a b", b"good")}
    if way == "snapshot":
        as_admin.post(reverse("save_snapshot", args=["one"]))
        source = {"source": f"snapshot:{Snapshot.objects.get().name}"}
    lease = store.grant_lease(3600)
    store.put(prefix + b"a", b"good", lease)
    store.put(prefix + b"b", b"bad", lease)
    page = press(as_admin, ask(as_admin, "restore_keys", prefix=prefix, **source), "Include")
    if way == "second preview":
        store.put(prefix + b"b", b"worse", lease)
        page = press(as_admin, follow(as_admin, apply(as_admin, page), "Preview again"), "Include")
    apply(as_admin, page)
    store.client.revoke_lease(lease)
    assert values(prefix) == {b"a": b"good", b"b": b"good"}


def test_permanent_version_is_restored_without_a_lease_by_default(as_editor, store, prefix) -> None:
    query = {"key": show(prefix), "rev": store.put(prefix, b"good")}
    store.put(prefix, b"bad", store.grant_lease(3600))
    page = as_editor.get(reverse("restore_key", args=["one"]), query)
    assert [field["value"] for field in select(page, "[name=lease][checked]")] == ["none"]


def test_key_whose_lease_ends_after_the_preview_is_not_restored(as_editor, store, prefix) -> None:
    lease = store.grant_lease(3600)
    revision = store.put(prefix + b"lock", b"", lease)
    store.delete(prefix + b"lock")
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=revision)
    store.client.revoke_lease(lease)
    result = apply(as_editor, press(as_editor, page, "Include"))
    again = follow(as_editor, result, "Preview again")
    assert (values(prefix), effect(again)) == ({}, "No key is selected")
    assert "permanent" in states(again)


@pytest.mark.also_on_etcd
def test_unavailable_revision_is_explained(as_editor, store, put, prefix) -> None:
    old = put("a")
    store.compact(newest := put("a", b"w"))
    for revision, words in ((old, "compacted"), (newest + 1, "newest"), ("", "Enter"), ("x", "x")):
        page = ask(as_editor, "restore_keys", prefix=prefix, revision=revision)
        assert page.status_code == 422 and words in problem(page)


def test_prefix_is_restored_from_a_snapshot_by_entering_it_once(
    as_admin, as_editor, store, put, prefix
) -> None:
    put("lost changed", b"1")
    as_admin.post(reverse("save_snapshot", args=["one"]))
    store.delete(prefix + b"lost")
    put("changed later", b"2")
    form = follow(as_admin, as_admin.get(reverse("snapshots", args=["one"])), "Restore keys")
    source = f"snapshot:{Snapshot.objects.get().name}"
    assert select(form, "option[selected]")[0]["value"] == source
    assert not select(form, "[name=target], [name=deletes][checked]")
    assert errors(ask(as_editor, "restore_keys", source=source)) == {"source"}
    assert errors(ask(as_admin, "restore_keys", source="snapshot:../x")) == {"form"}
    apply(as_admin, ask(as_admin, "restore_keys", source=source, prefix=prefix))
    assert values(prefix) == {b"lost": b"1", b"changed": b"1", b"later": b"2"}


@pytest.mark.parametrize("route", ["restore_keys", "copy_keys"])
def test_snapshot_with_a_revision_is_refused(as_admin, put, prefix, route) -> None:
    revision = put("key", b"old")
    put("key", b"new")
    as_admin.post(reverse("save_snapshot", args=["one"]))
    source = f"snapshot:{Snapshot.objects.get().name}"
    page = ask(as_admin, route, source=source, prefix=prefix, revision=revision)
    assert errors(page) == {"revision"}


def test_earlier_revision_is_copied_elsewhere(as_editor, put, prefix) -> None:
    revision = put("a/key", b"old")
    put("a/key", b"new")
    fields = {"prefix": prefix + b"a", "target": prefix + b"b/", "revision": revision}
    apply(as_editor, ask(as_editor, "copy_keys", **fields))
    assert values(prefix + b"b") == {b"/key": b"old"}


@pytest.mark.parametrize("deletes", ["", "on"])
def test_copy_of_an_empty_folder_names_the_source_prefix(as_editor, put, prefix, deletes) -> None:
    put("a")
    page = ask(as_editor, "copy_keys", prefix="/prdo/", target=prefix, deletes=deletes)
    assert problem(page) == "The source has no keys under /prdo/."


def test_copy_to_a_parent_folder_does_not_delete_the_source(as_editor, put, prefix) -> None:
    put("sub/a other")
    page = ask(as_editor, "copy_keys", prefix=prefix + b"sub/", target=prefix, deletes="on")
    assert "note" in states(page) and effect(page) == "No key is selected"
    apply(as_editor, press(as_editor, page, "Accept"))
    assert set(values(prefix)) == {b"a", b"sub/a"}


def test_copy_with_few_deletions_needs_no_confirmation(as_editor, put, prefix) -> None:
    put("a/db/x a/db/y b/db/x b/db/y b/old")
    page = ask(as_editor, "copy_keys", prefix=prefix + b"a/", target=prefix + b"b/", deletes="on")
    assert effect(page) == "Delete 1 key"


def test_copy_from_an_invalid_source_is_rejected(as_editor, put, prefix) -> None:
    put("a")
    for fields, field in (
        ({}, "target"),
        ({"source": "cluster:none"}, "source"),
        ({"source": "continuous"}, "source"),
        ({"revision": "x"}, "revision"),
        ({"prefix": prefix + b"nothing/", "target": prefix}, "form"),
    ):
        assert errors(ask(as_editor, "copy_keys", **{"prefix": prefix} | fields)) == {field}


def test_copy_is_audited_as_a_read_of_its_source(as_admin, put, cluster, prefix) -> None:
    Cluster.objects.create(slug="two", name="two", endpoints=cluster.endpoints)
    put("a")
    assert counts(ask(as_admin, "copy_keys", prefix=prefix, source="cluster:two")) == {"same": 1}
    assert AuditRow.objects.get(action="compare keys").cluster_name == "two"


@pytest.mark.also_on_etcd
def test_move_replaces_keys_and_takes_leases_along_on_request(
    as_editor, store, put, prefix
) -> None:
    put("a/ a/taken", b"new")
    put("b/taken", b"old")
    lease = store.grant_lease(6000)
    before = store.put(prefix + b"a/taken", b"new", lease)
    page = ask(as_editor, "move_keys", prefix=prefix + b"a/", target=prefix + b"b")
    for caution in (Caution.TAKEN, Caution.LEASED):  # one key has both
        assert effect(page) == "Move 1 key"
        page = press(as_editor, page, include=caution.value)
    result = apply(as_editor, page)
    assert values(prefix) == {b"b/": b"new", b"b/taken": b"new"}
    assert (store.get(prefix + b"b/taken").lease, store.revision()) == (lease, before + 1)
    apply(as_editor, press(as_editor, follow(as_editor, result, "Undo"), "Include"))
    assert values(prefix) == {b"a/": b"new", b"a/taken": b"new", b"b/taken": b"old"}
    assert [store.get(prefix + name).lease for name in (b"a/taken", b"b/taken")] == [lease, 0]


@pytest.fixture
def moved(as_editor, put, prefix):
    """The result of moving `a/1` and `a/2` to `b/`, which replaced `b/2`."""
    put("a/1 a/2", b"moved")
    put("b/2", b"replaced")
    page = ask(as_editor, "move_keys", prefix=prefix + b"a/", target=prefix + b"b/")
    return apply(as_editor, press(as_editor, page, "Include"))


@pytest.mark.parametrize("ops_max", [2, 128])
@pytest.mark.parametrize("is_before_preview", [True, False])
@pytest.mark.parametrize("name", ["1", "2"])
def test_undo_keeps_a_moved_key_whose_old_name_is_taken(
    as_editor, put, prefix, moved, monkeypatch, name, is_before_preview, ops_max
) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", ops_max)
    page = follow(as_editor, moved, "Undo")
    put(f"a/{name}", b"theirs")
    if is_before_preview:
        apply(as_editor, follow(as_editor, moved, "Undo"))
    else:
        apply(as_editor, follow(as_editor, apply(as_editor, page), "Preview again"))
    assert values(prefix) == (
        {b"a/1": b"theirs", b"b/1": b"moved", b"a/2": b"moved", b"b/2": b"replaced"}
        if name == "1"
        else {b"a/1": b"moved", b"a/2": b"theirs", b"b/2": b"moved"}
    )


def test_undo_moves_an_edited_key_back_with_its_edit(as_editor, put, prefix, moved) -> None:
    put("b/1", b"edited")
    page = follow(as_editor, moved, "Undo")
    assert (listed(page, prefix), effect(page)) == (["b/2", "b/1"], "Move 1 key")
    apply(as_editor, press(as_editor, page, "Include"))
    assert values(prefix) == {b"a/1": b"edited", b"a/2": b"moved", b"b/2": b"replaced"}


def test_undo_of_a_move_is_undone_but_not_repeated(as_editor, prefix, moved) -> None:
    before = values(prefix)
    undone = apply(as_editor, follow(as_editor, moved, "Undo"))
    assert "identical" in states(follow(as_editor, moved, "Undo"))
    apply(as_editor, press(as_editor, follow(as_editor, undone, "Undo"), "Include"))
    assert values(prefix) == before


@pytest.mark.also_on_etcd
@pytest.mark.parametrize(("others", "single_reads"), [(1, 0), (9, 2)])
def test_undo_reads_past_versions_by_range(
    as_editor, put, prefix, monkeypatch, others, single_reads
) -> None:
    put("a c d " + " ".join(f"b{number}" for number in range(others)))
    before, real, read = values(prefix), Reader.keys_at, []
    page = ask(as_editor, "delete_keys", key=[show(prefix) + name for name in "acd"])
    result = apply(as_editor, page)

    def keys_at(reader, keys, revision):
        read.extend(keys if revision else [])
        return real(reader, keys, revision)

    monkeypatch.setattr(Reader, "keys_at", keys_at)
    apply(as_editor, follow(as_editor, result, "Undo"))
    assert (values(prefix), len(read)) == (before, single_reads)


def test_large_folder_moves_into_itself_and_back(as_editor, put, prefix) -> None:
    put(" ".join(f"a/{number}" for number in range(100)))
    before = values(prefix)
    for source, target in ((b"a/", b"a/old/"), (b"a/old/", b"a/")):
        page = ask(as_editor, "move_keys", prefix=prefix + source, target=prefix + target)
        assert effect(apply(as_editor, page)) == "Moved 100 keys"
    assert values(prefix) == before


def test_impossible_move_is_refused(as_editor, put, prefix) -> None:
    put("a/x a/old/x")
    for target, field in (("a/old/", "form"), ("a/", "target"), ("a", "target"), ("\\", "target")):
        page = ask(as_editor, "move_keys", prefix=prefix + b"a/", target=show(prefix) + target)
        assert errors(page) == {field}


@pytest.mark.also_on_etcd
def test_large_folder_is_deleted_by_ranges_around_unselected_keys(
    as_editor, store, put, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    monkeypatch.setattr(write_job, "RANGE_KEYS_MAX", 5)
    put("a b c e f g")
    before = store.put(prefix + b"d", b"", store.grant_lease(6000))
    result = apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix))
    assert (values(prefix), store.revision()) == ({b"d": b""}, before + 2)
    assert effect(follow(as_editor, result, "Undo")) == "Create 6 keys"


def test_keys_selected_in_a_list_are_deleted(as_editor, put, prefix) -> None:
    put("a b c")
    page = ask(as_editor, "delete_keys", key=[show(prefix) + name for name in ("a", "c", "gone")])
    assert effect(apply(as_editor, page)) == "Deleted 2 keys"
    assert values(prefix) == {b"b": b"v"}


LISTINGS = st.dictionaries(st.binary(min_size=1, max_size=1), st.integers(1, 2), max_size=30)


@settings(deadline=None)
@given(LISTINGS, LISTINGS)
def test_paired_listings_name_every_key_once(old, now) -> None:
    listings = (iter([Key(k, None, 1, one[k], 1, 0) for k in sorted(one)]) for one in (old, now))
    expected = [(key, old.get(key), now.get(key)) for key in sorted(old | now)]
    found = [(key, a and a.mod_revision, b and b.mod_revision) for key, a, b in paired(*listings)]
    assert found == expected


@pytest.mark.parametrize("source", ["snapshot", "continuous"])
def test_preview_of_a_backup_holds_few_values_in_memory(
    as_admin, cluster, store, put, prefix, source
) -> None:
    for number in range(40):
        revision = put(str(number), b"v" * 500_000)
    if source == "snapshot":
        as_admin.post(reverse("save_snapshot", args=["one"]))
        fields = {"source": f"snapshot:{Snapshot.objects.get().name}"}
    else:
        save_snapshot(store.client, open_target(str(directory_of(cluster) / "1")))
        fields = {"source": source, "revision": revision}
    store.delete(prefix + b"7")
    form = {"prefix": show(prefix), **fields}
    tracemalloc.start()
    try:
        response = as_admin.post(reverse("restore_keys", args=["one"]), form)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert listed(as_admin.get(response["Location"]), prefix) == ["7"]
    assert peak_bytes < 40 * 500_000
