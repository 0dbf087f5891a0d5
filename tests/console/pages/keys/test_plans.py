"""Changes with a preview, against real servers: rename, lease changes, range deletion and
rewind."""

from __future__ import annotations

import html
import re

import pytest
from django.urls import reverse
from hypothesis import given, settings
from hypothesis import strategies as st

from console.domain.byte_text import show
from console.domain.records import Key, Part
from console.domain.transfer.rewind import differences, walk
from console.domain.values.diff import merge
from console.jobs import runner as work
from console.models import AuditRow, Cluster
from console.web.key_urls import key_url
from kvserver.admin import batches
from kvserver.admin.batches import Change, batched
from kvserver.client.key_ranges import FROM_NUL, KeyRange
from tests.console.support.pages import counts, errors, fact, hidden, plain
from tests.console.support.store import Store


@pytest.fixture(autouse=True)
def synchronous_jobs(monkeypatch) -> None:
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))


def url(view: str, key: bytes | None = None) -> str:
    return key_url(Cluster(slug="one"), key, view) if key else reverse(view, args=["one"])


# --- rename, duplicate ----------------------------------------------------------------------------


def test_rename_is_one_transaction_and_keeps_value_and_lease(
    as_editor, store: Store, prefix
) -> None:
    lease = store.grant_lease(3600)
    base = store.put(prefix + b"old", b"\xff\x00\r", lease)
    new = prefix + b"\xffnew"
    fields = {"new": show(new), "base": base, "choice": "keep"}
    response = as_editor.post(url("rename_key", prefix + b"old"), fields)
    assert response.status_code == 302
    found = store.get(new)
    assert (found.value, found.lease) == (b"\xff\x00\r", lease)
    assert store.get(prefix + b"old") is None
    assert store.revision() == base + 1  # atomic: a single revision
    row = AuditRow.objects.get()
    assert (row.action, row.outcome, row.revision_after) == ("rename key", "done", base + 1)
    assert "del" in row.command


@pytest.mark.parametrize("view", ["rename_key", "duplicate_key"])
def test_copy_to_an_existing_key_or_from_a_changed_source_is_a_conflict(
    as_editor, store: Store, prefix, view
) -> None:
    base = store.put(prefix + b"a", b"mine")
    store.put(prefix + b"b", b"theirs")
    response = as_editor.post(url(view, prefix + b"a"), {"new": show(prefix + b"b"), "base": base})
    assert response.status_code == 409
    assert "already" in response.text
    store.put(prefix + b"a", b"changed")
    response = as_editor.post(url(view, prefix + b"a"), {"new": show(prefix + b"c"), "base": base})
    assert response.status_code == 409
    assert "the key changed" in response.text
    assert store.get(prefix + b"b").value == b"theirs"
    assert store.get(prefix + b"c") is None
    assert [row.outcome for row in AuditRow.objects.all()] == ["conflict", "conflict"]


def test_duplicated_key_has_the_selected_lease(as_editor, store: Store, prefix) -> None:
    source_lease, other = store.grant_lease(3600), store.grant_lease(3600)
    base = store.put(prefix + b"a", b"v", source_lease)
    for choice, expected in (("keep", source_lease), ("detach", 0), ("attach", other)):
        new = prefix + choice.encode()
        fields = {"new": show(new), "base": base, "choice": choice, "lease": f"{other:x}"}
        assert as_editor.post(url("duplicate_key", prefix + b"a"), fields).status_code == 302
        assert store.get(new).lease == expected
    assert store.get(prefix + b"a").lease == source_lease
    page = as_editor.get(url("key", prefix + b"attach")).text
    as_editor.post(html.unescape(re.search(r'action="([^"]*/key/undo[^"]*)"', page)[1]))


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"new": ""}, "new"),
        ({"new": "a\\"}, "new"),
        ({"choice": "attach", "lease": "xyz"}, "lease"),
        ({"choice": "attach", "lease": ""}, "lease"),
        ({"choice": "attach", "lease": "7f00000000000001"}, "lease"),
    ],
)
def test_duplicate_with_an_invalid_name_or_lease_is_rejected(
    as_editor, store, prefix, fields, field
) -> None:
    base = store.put(prefix, b"v")
    given_fields = {"new": show(prefix) + "x", "base": base, **fields}
    response = as_editor.post(url("duplicate_key", prefix), given_fields)
    assert response.status_code == 422
    assert errors(response) == {field}
    assert store.revision() == base


# --- the lease of an edit -------------------------------------------------------------------------


def test_edit_keeps_attaches_or_detaches_the_lease(as_editor, store, prefix) -> None:
    first, second = store.grant_lease(3600), store.grant_lease(3600)
    base = store.put(prefix, b"v", first)
    for choice, expected in (("keep", first), ("attach", second), ("keep", second), ("detach", 0)):
        fields = {"value": choice, "base": base, "step": "review", "choice": choice}
        fields |= {"lease": f"{second:x}"}
        review = as_editor.post(url("edit_key", prefix), fields)
        assert review.status_code == 200
        assert f'name="choice" value="{choice}"' in review.text
        assert as_editor.post(url("edit_key", prefix), fields | {"step": "put"}).status_code == 302
        found = store.get(prefix)
        assert (found.value, found.lease) == (choice.encode(), expected)
        base = found.mod_revision


# --- concurrent edits -----------------------------------------------------------------------------


def test_edits_of_different_lines_are_merged(as_editor, store: Store, prefix) -> None:
    base = store.put(prefix, b"one\ntwo\nthree\nfour\n")
    theirs = store.put(prefix, b"ONE\ntwo\nthree\nfour\n")
    fields = {"value": "one\ntwo\nthree\nFOUR\n", "base": base, "step": "put"}
    response = as_editor.post(url("edit_key", prefix), fields)
    assert response.status_code == 409
    merged = re.search(r"<textarea[^>]*>\n(ONE.*?)</textarea>", response.text, re.S)[1]
    assert merged == "ONE\ntwo\nthree\nFOUR\n"
    review = as_editor.post(
        url("edit_key", prefix), {"value": merged, "base": theirs, "step": "review"}
    )
    assert review.status_code == 200
    assert store.get(prefix).value == b"ONE\ntwo\nthree\nfour\n"  # the merge is only proposed
    fields["value"] = "mine\ntwo\nthree\nfour\n"
    assert "merged version" not in as_editor.post(url("edit_key", prefix), fields).text


LINES = st.lists(st.sampled_from(["a\n", "b\n", "c\n"]), max_size=6).map("".join)


@settings(deadline=None, derandomize=True)
@given(LINES, LINES)
def test_three_way_merge_returns_the_edited_text_when_only_one_side_changed(base, edited) -> None:
    assert merge(base, edited, base) == merge(base, base, edited) == edited
    assert merge(base, edited, edited) == edited


@pytest.mark.parametrize(
    ("theirs", "yours", "merged"),
    [
        ("A\nb\nc\nd\n", "a\nb\nc\nD\n", "A\nb\nc\nD\n"),
        ("b\nc\nd\n", "a\nb\nc\nd\ne\n", "b\nc\nd\ne\n"),
        ("A\nb\nc\nd\n", "X\nb\nc\nd\n", None),
        ("A\nb\nc\nd\n", "a\nB\nc\nd\n", None),  # adjacent lines
        ("x\na\nb\nc\nd\n", "y\na\nb\nc\nd\n", None),
    ],
)
def test_overlapping_edits_need_a_manual_merge(theirs, yours, merged) -> None:
    assert merge("a\nb\nc\nd\n", theirs, yours) == merged
    assert merge("a\nb\nc\nd\n", yours, theirs) == merged


# --- delete a range -------------------------------------------------------------------------------


def test_range_deletion_preview_shows_the_bounds_the_key_count_and_example_keys(
    as_editor, store: Store, prefix
) -> None:
    for number in range(30):
        store.put(prefix + b"%02d" % number, b"v")
    outside = prefix[:-1] + b"0"  # the first key beyond the prefix
    store.put(outside, b"stays")
    before = store.revision()
    page = as_editor.get(url("delete_range"), {"prefix": show(prefix)})
    text = plain(page.text)
    assert f"under {show(prefix)}" in text
    assert "Delete 30 keys" in text
    assert "The first 20" in text
    assert store.revision() == before  # the preview deletes nothing
    assert as_editor.post(url("delete_range"), hidden(page.text)).status_code == 200
    assert store.revision() == before  # neither does a POST without `step=start`
    done = as_editor.post(url("delete_range"), {**hidden(page.text), "step": "start"})
    assert "30 keys deleted" in plain(done.text)
    assert store.revision() == before + 1
    assert store.get(outside).value == b"stays"
    row = AuditRow.objects.get()
    assert (row.action, row.outcome, row.detail) == ("delete range", "done", "30 keys deleted")
    undo = html.unescape(re.search(r'href="([^"]*/keys/rewind[^"]*)"', done.text)[1])
    plan = as_editor.get(undo)
    assert "30 restored" in plain(plan.text)
    as_editor.post(url("rewind"), {**hidden(plan.text), "step": "start"})
    assert store.get(prefix + b"29").value == b"v"
    store.delete(outside)


def test_range_deletion_previews_the_leases_of_sample_keys(as_editor, store: Store, prefix) -> None:
    lease = store.grant_lease(3600)
    store.put(prefix + b"held", b"v", lease)
    page = as_editor.get(url("delete_range"), {"prefix": show(prefix)})
    assert f"{lease:x}" in page.text


def test_range_changed_since_the_preview_is_not_deleted(as_editor, store, prefix) -> None:
    store.put(prefix + b"a", b"v")
    page = as_editor.get(url("delete_range"), {"prefix": show(prefix)}).text
    store.put(prefix + b"b", b"new")
    response = as_editor.post(url("delete_range"), {**hidden(page), "step": "start"})
    assert response.status_code == 409
    assert "Nothing was deleted" in response.text
    assert "Delete 2 keys" in plain(response.text)
    assert store.get(prefix + b"a") is not None
    assert AuditRow.objects.get().outcome == "conflict"
    store.put(prefix + b"c", b"newer")
    fields = {**hidden(response.text), "step": "start", "anyway": "yes"}
    assert as_editor.post(url("delete_range"), fields).status_code == 200
    assert store.get(prefix + b"c") is None


def test_rewind_and_range_deletion_require_typing_the_name_of_a_production_cluster(
    as_editor, store, prefix, cluster: Cluster
) -> None:
    cluster.environment = Cluster.Environment.PRODUCTION
    cluster.save()
    old = store.put(prefix + b"a", b"v")
    store.put(prefix + b"a", b"w")
    for view, more in (("rewind", {"to": str(old)}), ("delete_range", {})):
        page = as_editor.get(url(view), {"prefix": show(prefix), **more}).text
        assert "a production cluster" in page
        for typed in ("", "other"):
            fields = {**hidden(page), "step": "start", "confirm": typed}
            assert as_editor.post(url(view), fields).status_code == 422
        assert store.get(prefix + b"a") is not None
        as_editor.post(url(view), {**hidden(page), "step": "start", "confirm": "one"})
    assert store.get(prefix + b"a") is None
    assert AuditRow.objects.count() == 2


def test_range_to_delete_can_be_given_by_start_and_end(as_editor, store, prefix) -> None:
    for name in (b"a", b"b", b"c"):
        store.put(prefix + name, b"v")
    params = {"start": show(prefix + b"a"), "end": show(prefix + b"c")}
    page = as_editor.get(url("delete_range"), params)
    assert "Delete 2 keys" in plain(page.text)
    as_editor.post(url("delete_range"), {**hidden(page.text), "step": "start"})
    assert store.get(prefix + b"c") is not None
    assert as_editor.get(url("delete_range")).status_code == 400
    assert as_editor.get(url("delete_range"), {"start": "a"}).status_code == 400


# --- rewind ---------------------------------------------------------------------------------------


@pytest.mark.also_on_etcd
def test_rewind_to_a_revision_restores_changed_and_deleted_keys_and_removes_new_ones(
    as_editor, store: Store, prefix
) -> None:
    lease = store.grant_lease(3600)
    store.put(prefix + b"same", b"1")
    store.put(prefix + b"changed", b"\xff old", lease)
    to = store.put(prefix + b"gone", b"back")
    store.put(prefix + b"changed", b"new")
    store.delete(prefix + b"gone")
    store.put(prefix + b"added", b"later")
    page = as_editor.get(url("rewind"), {"prefix": show(prefix), "to": to})
    assert hidden(page.text)["to"] == str(to)
    assert counts(page) == {"changes": 3, "created": 1, "changed": 1, "deleted": 1, "same": 1}
    done = as_editor.post(url("rewind"), {**hidden(page.text), "step": "start"}, follow=True)
    assert fact(done, "written") == "3"
    assert store.get(prefix + b"changed").value == b"\xff old"
    assert store.get(prefix + b"changed").lease == 0
    assert store.get(prefix + b"gone").value == b"back"
    assert store.get(prefix + b"added") is None
    row = AuditRow.objects.get()
    assert (row.action, row.outcome) == ("rewind range", "done")
    undo = html.unescape(re.search(r'href="([^"]*/keys/rewind[^"]*)"', done.text)[1])
    plan = as_editor.get(undo).text
    as_editor.post(url("rewind"), {**hidden(plan), "step": "start", "leases": "attach"})
    assert store.get(prefix + b"added").value == b"later"
    assert store.get(prefix + b"gone") is None


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("choice", ["", "attach", "permanent"])
def test_rewind_brings_back_a_leased_key_only_on_request(as_editor, store, prefix, choice) -> None:
    lease = store.grant_lease(3600)
    to = store.put(prefix + b"lock", b"", lease)
    store.delete(prefix + b"lock")
    page = as_editor.get(url("rewind"), {"prefix": show(prefix), "to": to})
    assert counts(page)["leased"] == 1 and f"{show(prefix)}lock" in page.text
    as_editor.post(url("rewind"), {**hidden(page.text), "step": "start", "leases": choice})
    found = store.get(prefix + b"lock")
    assert (found and found.lease) == {"": None, "attach": lease, "permanent": 0}[choice]


def test_rewind_to_a_revision_keeps_current_leases(as_editor, store: Store, prefix) -> None:
    lease = store.grant_lease(3600)
    to = store.put(prefix + b"held", b"old", lease)
    store.put(prefix + b"held", b"new", lease)
    page = as_editor.get(url("rewind"), {"prefix": show(prefix), "to": to}).text
    as_editor.post(url("rewind"), {**hidden(page), "step": "start"})
    found = store.get(prefix + b"held")
    assert (found.value, found.lease) == (b"old", lease)


def test_rewind_to_a_revision_restores_leases_only_on_request(as_editor, store, prefix) -> None:
    lease = store.grant_lease(3600)
    to = store.put(prefix + b"a", b"v", lease)
    store.put(prefix + b"a", b"w")
    page = as_editor.get(url("rewind"), {"prefix": show(prefix), "to": to}).text
    as_editor.post(url("rewind"), {**hidden(page), "step": "start", "leases": "attach"})
    assert store.get(prefix + b"a").lease == lease


def test_rewind_skips_and_reports_a_batch_whose_keys_changed_concurrently(
    as_editor, store: Store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    for number in range(6):
        store.put(prefix + b"%d" % number, b"old")
    to = store.revision()
    for number in range(6):
        store.put(prefix + b"%d" % number, b"new")
    page = as_editor.get(url("rewind"), {"prefix": show(prefix), "to": to}).text
    store.put(prefix + b"3", b"somebody else's")
    done = as_editor.post(url("rewind"), {**hidden(page), "step": "start"}, follow=True)
    text = plain(done.text)
    assert "partially completed" in text
    assert "4 keys written" in text
    assert f"Conflict changed: {show(prefix)}3" in text
    values = [store.get(prefix + b"%d" % number).value for number in range(6)]
    assert values == [b"old", b"old", b"new", b"somebody else's", b"old", b"old"]
    assert sorted(row.outcome for row in AuditRow.objects.all()) == ["conflict", "done", "done"]


@pytest.mark.also_on_etcd
def test_rewind_to_a_compacted_revision_shows_an_explanation(as_editor, store, prefix) -> None:
    old = store.put(prefix, b"v")
    store.put(prefix, b"w")
    store.compact(store.revision())
    response = as_editor.get(url("rewind"), {"prefix": show(prefix), "to": old})
    assert response.status_code == 410


def test_rewind_to_a_revision_rejects_too_many_keys(as_editor, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr("console.pages.transfer.views_rewind.KEYS_MAX", 2)
    for number in range(3):
        store.put(prefix + b"%d" % number, b"v")
    params = {"prefix": show(prefix), "to": store.revision()}
    response = as_editor.get(url("rewind"), params)
    assert response.status_code == 422
    assert "longer prefix" in response.text
    assert "To revision" in as_editor.get(url("rewind"), {"prefix": show(prefix)}).text


# --- diffs and batches, without a server ----------------------------------------------------------

STORES = st.dictionaries(st.binary(min_size=1, max_size=2), st.integers(1, 3), max_size=30)


@settings(deadline=None, derandomize=True)
@given(STORES, STORES)
def test_changes_planned_by_a_rewind_equal_the_difference_between_both_revisions(old, now) -> None:
    def read_part(keys: KeyRange, limit: int, revision: int) -> Part:
        state = old if revision == 1 else now
        inside = sorted(key for key in state if key in keys)
        found = tuple(Key(key, None, 1, state[key], 1, 0) for key in inside[:3])
        return Part(found, len(inside), 9, len(inside) > 3)

    everything = KeyRange(FROM_NUL, FROM_NUL)
    found = list(differences(walk(read_part, everything, 1), walk(read_part, everything, 2)))
    changed = [difference for difference in found if difference is not None]
    keys = sorted(old.keys() | now.keys())
    assert len(found) == len(keys)
    assert [difference.key for difference in changed] == [
        k for k in keys if old.get(k) != now.get(k)
    ]
    for difference in changed:
        kinds = {(True, True): "change", (True, False): "create", (False, True): "delete"}
        assert difference.kind == kinds[difference.key in old, difference.key in now]


@settings(deadline=None, derandomize=True)
@given(st.lists(st.sampled_from([0, 9, 90_000, 400_000, 2_000_000]), max_size=300))
def test_write_batches_respect_their_limits_and_contain_every_change(sizes) -> None:
    changes = [Change(b"%d" % n, 0, bytes(size)) for n, size in enumerate(sizes)]
    found = list(batched(changes))
    assert [change for batch in found for change in batch] == changes
    for batch in found:
        assert len(batch) <= batches.OPS_MAX
        assert len(batch) == 1 or sum(c.size_bytes for c in batch) <= batches.BYTES_MAX
