"""Changes to one key with a preview, against real servers: rename, lease changes and merges."""

from __future__ import annotations

import html
import re

import pytest
from django.urls import reverse
from hypothesis import given, settings
from hypothesis import strategies as st

from console.domain.byte_text import show
from console.domain.values.diff import merge
from console.models import AuditRow, Cluster
from console.web.key_urls import key_url
from kvserver.admin import batches
from kvserver.admin.batches import Change, batched
from tests.console.support.pages import errors
from tests.console.support.store import Store

pytestmark = pytest.mark.integration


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
    merged = re.search(r"<textarea[^>]*>\n(ONE.*?)</textarea>", response.text, re.DOTALL)[1]
    assert merged == "ONE\ntwo\nthree\nFOUR\n"
    review = as_editor.post(
        url("edit_key", prefix), {"value": merged, "base": theirs, "step": "review"}
    )
    assert review.status_code == 200
    assert store.get(prefix).value == b"ONE\ntwo\nthree\nfour\n"  # the merge is only proposed
    fields["value"] = "mine\ntwo\nthree\nfour\n"
    assert "merged version" not in as_editor.post(url("edit_key", prefix), fields).text


LINES = st.lists(st.sampled_from(["a\n", "b\n", "c\n"]), max_size=6).map("".join)


@settings(deadline=None)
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


# --- batches, without a server --------------------------------------------------------------------


@settings(deadline=None)
@given(st.lists(st.sampled_from([0, 9, 90_000, 400_000, 2_000_000]), max_size=300))
def test_write_batches_respect_their_limits_and_contain_every_change(sizes) -> None:
    changes = [Change(b"%d" % n, 0, bytes(size)) for n, size in enumerate(sizes)]
    found = list(batched(changes))
    assert [change for batch in found for change in batch] == changes
    for batch in found:
        assert len(batch) <= batches.OPS_MAX
        assert len(batch) == 1 or sum(c.size_bytes for c in batch) <= batches.BYTES_MAX
