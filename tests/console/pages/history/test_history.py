"""The history pages against real servers: versions, revisions, deleted keys and restores."""

from __future__ import annotations

import html
import re

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console import cluster_api as gateway
from console.cluster_api import events
from console.domain.byte_text import show
from console.domain.history.versions import window
from console.models import AuditRow, Cluster
from console.web.key_urls import key_url
from kvserver.admin.kubernetes_objects.objects import encode
from kvserver.proto import rpc_pb2
from tests.console.support.hostile import HOSTILE
from tests.console.support.pages import (
    fact,
    numbers,
    revisions,
    select,
    states,
    text_of,
    texts,
    words,
)
from tests.console.support.store import CALL_SECONDS_MAX, Store

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


def get(browser: Browser, key: bytes, view: str = "key_history", **params: object) -> str:
    response = browser.get(key_url(Cluster(slug="one"), key, view, **params))
    assert response.status_code == 200, words(response.text)
    return response.text


# --- versions of a key --------------------------------------------------------------------------


def version_rows(page: str) -> list[tuple[str, str, list[str], bool]]:
    """Each row's state, kind of change, version and size, and whether it links to a diff."""
    return [
        (
            row["data-state"],
            row["data-kind"],
            texts(row, "th :is(a, .muted), [data-fact=size]"),
            bool(select(row, "a[href$='#compare']")),
        )
        for row in select(page, "table.version-rows tbody tr")
    ]


def test_key_history_lists_versions_before_and_after_a_deletion(
    as_viewer, store: Store, prefix
) -> None:
    first = store.put(prefix, b"one")
    second = store.put(prefix, b"two")
    deleted = store.delete(prefix)
    again = store.put(prefix, b"three")
    store.put(prefix + b"other", b"v")
    text = get(as_viewer, prefix)
    assert version_rows(text) == [
        ("current", "create", ["1", "5 B"], True),
        ("deleted", "delete", ["–"], True),
        ("old", "put", ["2", "3 B"], True),
        ("old", "create", ["1", "3 B"], False),
    ]
    assert revisions(text) == [again, deleted, second, first]
    assert texts(text, "[data-fact=value]") == ["three", "", "one → two", "one"]
    assert texts(text, ".version-revision") == list(map(str, revisions(text)))


def test_key_history_starts_with_the_version_kept_by_compaction(
    as_viewer, store: Store, prefix
) -> None:
    old = store.put(prefix, b"one")
    other = store.put(prefix + b"x", b"v")
    new = store.put(prefix, b"two")
    store.compact(other)
    text = get(as_viewer, prefix)
    assert version_rows(text) == [
        ("current", "put", ["2", "3 B"], True),
        ("old", "kept", ["1", "3 B"], False),
    ]
    assert revisions(text) == [new, old]
    assert other in numbers(text_of(text, "[data-state=compacted]"))


def test_version_kept_by_compaction_can_be_opened_compared_and_restored(
    as_editor, store: Store, prefix
) -> None:
    store.put(prefix, b"intact")
    store.compact(store.put(prefix + b"x", b"v"))
    base = store.put(prefix, b"wrong")
    diff, version, restore = select(get(as_editor, prefix), ".row-acts a, [data-kind=kept] th a")
    for link in (diff, version, restore):
        assert "intact" in words(as_editor.get(link["href"]).text), link
    as_editor.post(restore["href"], {"base": base})
    assert store.get(prefix).value == b"intact"


def test_key_deleted_before_the_compaction_has_no_history(as_viewer, store, prefix) -> None:
    store.put(prefix, b"one")
    store.delete(prefix)
    store.compact(store.revision())
    assert states(get(as_viewer, prefix)) == ["no-history", "compacted"]


def test_deleted_key_has_a_history(as_viewer, as_editor, store, prefix) -> None:
    store.put(prefix, b"one")
    store.delete(prefix)
    assert version_rows(get(as_viewer, prefix))[0] == ("deleted", "delete", ["–"], True)
    assert "Restore…" in get(as_editor, prefix)
    assert "Restore…" not in get(as_viewer, prefix)


def test_any_two_versions_can_be_compared(as_viewer, store, prefix) -> None:
    a = store.put(prefix, b"same\nold\n")
    store.put(prefix, b"between\n")
    b = store.put(prefix, b"same\nnew\n")
    for pair in ({"a": a, "b": b}, {"a": b, "b": a}):
        text = words(get(as_viewer, prefix, **pair))
        assert f"Revision {a} → {b}" in text
        assert "same −old +new" in text


def test_comparison_with_a_deleted_version_shows_the_key_as_absent(
    as_viewer, store, prefix
) -> None:
    a, b = store.put(prefix, b"one"), store.delete(prefix)
    text = get(as_viewer, prefix, a=a, b=b)
    assert texts(text, "[data-state=absent-in-comparison] b") == [str(b)]


@pytest.mark.parametrize(("key", "value"), HOSTILE.items())
def test_history_pages_escape_hostile_keys_and_values(as_viewer, store, prefix, key, value):
    name = prefix + key
    a, b = store.put(name, b"x"), store.put(name, value)
    text = get(as_viewer, name, a=a, b=b)
    for page in (text, as_viewer.get(reverse("revision", args=["one", b])).text):
        assert show(name) in html.unescape(page)
        assert "<script>alert" not in page
        assert "<img src=x" not in page
        assert "\u202e" not in page


def test_key_history_has_pages_that_begin_with_the_newest_version(
    as_viewer, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(events, "VERSIONS_MAX", 3)
    written = [store.put(prefix, b"%d" % number) for number in range(5)]
    text = get(as_viewer, prefix)
    assert revisions(text) == written[:1:-1]
    assert texts(text, "[data-fact=value]")[-1] == "1 → 2"
    [link] = select(text, "#earlier-versions")
    assert revisions(as_viewer.get(link["href"]).text) == written[1::-1]


def test_versions_on_different_pages_can_be_compared(as_viewer, store, prefix, monkeypatch) -> None:
    def compared_on_next_page(page) -> list[str]:
        earlier = as_viewer.get(select(page, "#earlier-versions")[0]["href"])
        fields = select(earlier, "#past form :is(input[type=hidden], input[checked])")
        query = {field["name"]: field["value"] for field in fields}
        return texts(as_viewer.get("/c/one/key/history", query), "#compare .what-changed")

    monkeypatch.setattr(events, "VERSIONS_MAX", 3)
    for number in range(5):
        store.put(prefix, b"%d" % number)
    page = get(as_viewer, prefix)
    assert compared_on_next_page(page) == ["1 → 4"]
    diff_of_version_3 = select(page, ".row-acts a[href$='#compare']")[1]["href"]
    assert compared_on_next_page(as_viewer.get(diff_of_version_3)) == ["1 → 3"]


@pytest.mark.parametrize("changes", [2, 3, 4])
def test_key_history_ends_with_the_version_kept_by_compaction(
    as_viewer, store, prefix, monkeypatch, changes
) -> None:
    monkeypatch.setattr(events, "VERSIONS_MAX", 3)
    written = [store.put(prefix, b"kept")]
    store.compact(store.put(prefix + b"other", b""))
    written += [store.put(prefix, b"%d" % number) for number in range(changes)]
    page = get(as_viewer, prefix)
    listed = revisions(page)
    for link in select(page, "#earlier-versions"):
        listed += revisions(as_viewer.get(link["href"]).text)
    assert listed == written[::-1]


def test_key_history_that_times_out_is_marked_as_incomplete(
    as_viewer, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(events, "HISTORY_SECONDS", 0.0)
    store.put(prefix, b"one")
    store.delete(prefix)
    page = get(as_viewer, prefix)
    assert {"nothing-yet", "older"} <= set(states(page))


# --- restoring a version --------------------------------------------------------------------------


def restore(browser: Browser, key: bytes, rev: int, fields: dict[str, object]):
    return browser.post(key_url(Cluster(slug="one"), key, "restore_key", rev=rev), fields)


def test_old_version_is_restored_by_compare_and_swap(as_editor, store: Store, prefix) -> None:
    old, base = store.put(prefix, b"\x00\xff old"), store.put(prefix, b"new")
    assert states(get(as_editor, prefix, "restore_key", rev=old)) == ["overwrites"]
    assert store.get(prefix).value == b"new", "a GET writes nothing"
    assert restore(as_editor, prefix, old, {"base": base, "lease": "none"}).status_code == 302
    assert store.get(prefix).value == b"\x00\xff old"
    row = AuditRow.objects.latest("id")
    assert (row.action, row.outcome, row.revision_before) == ("put back key", "done", base)
    assert row.revision_after == base + 1
    assert 'mod("' in row.command


def test_restore_after_a_concurrent_write_is_a_conflict(as_editor, store, prefix) -> None:
    old, base = store.put(prefix, b"old"), store.put(prefix, b"new")
    store.put(prefix, b"newer")
    response = restore(as_editor, prefix, old, {"base": base, "lease": "none"})
    assert response.status_code == 409
    assert "conflict" in states(response)
    assert store.get(prefix).value == b"newer"
    assert AuditRow.objects.latest("id").outcome == "conflict"


def test_deleted_key_is_restored_as_a_new_one(as_editor, store, prefix) -> None:
    old = store.put(prefix, b"old")
    store.delete(prefix)
    assert states(get(as_editor, prefix, "restore_key", rev=old)) == ["creates"]
    restore(as_editor, prefix, old, {"base": 0, "lease": "none"})
    assert store.get(prefix).value == b"old"
    assert restore(as_editor, prefix, old, {"base": 0, "lease": "none"}).status_code == 409


@pytest.mark.parametrize("choice", ["keep", "old", "none"])
def test_user_chooses_the_lease_of_a_restored_version(as_editor, store, prefix, choice) -> None:
    first, second = store.grant_lease(6000), store.grant_lease(6000)
    old = store.put(prefix, b"old", first)
    base = store.put(prefix, b"new", second)
    text = get(as_editor, prefix, "restore_key", rev=old)
    assert f"{first:x}" in text
    assert f"{second:x}" in text
    restore(as_editor, prefix, old, {"base": base, "lease": choice})
    assert store.get(prefix).lease == {"keep": second, "old": first, "none": 0}[choice]


def test_deleted_version_with_a_lease_is_restored_only_after_a_choice(as_editor, store, prefix):
    old = store.put(prefix, b"lock", store.grant_lease(6000))
    store.delete(prefix)
    assert not select(get(as_editor, prefix, "restore_key", rev=old), "[name=lease][checked]")
    restore(as_editor, prefix, old, {"base": 0})
    assert store.get(prefix) is None


def test_nonexistent_version_cannot_be_restored(as_editor, store, prefix) -> None:
    before = store.revision()
    store.put(prefix, b"v")
    url = key_url(Cluster(slug="one"), prefix, "restore_key", rev=before)
    assert as_editor.get(url).status_code == 404


# --- ranges and revisions -----------------------------------------------------------------------


def range_page(browser: Browser, prefix: bytes, **params: object) -> str:
    response = browser.get(reverse("history", args=["one"]), {"prefix": show(prefix), **params})
    assert response.status_code == 200
    return response.text


def test_values_of_secrets_stay_hidden_in_the_history(as_viewer, store, prefix) -> None:
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"}}
    revision = store.put(prefix + b"db", encode(secret | {"data": {"password": "aHVudGVyMg=="}}))
    pages = [
        range_page(as_viewer, prefix),
        as_viewer.get(reverse("revision", args=["one", revision])).text,
    ]
    for page in pages:
        assert "Secret" in words(page)
        assert "hunter2" not in page
        assert "68 75 6e 74" not in page


def test_list_of_deleted_keys_omits_recreated_keys(as_editor, store, prefix) -> None:
    for name in (b"back", b"gone", b"stays"):
        store.put(prefix + name, b"value")
    store.delete(prefix + b"gone")
    store.delete(prefix + b"back")
    store.put(prefix + b"back", b"v")
    text = range_page(as_editor, prefix, show="deleted")
    assert texts(text, "table.deleted tbody th") == [f"{show(prefix)}gone"]
    link = html.unescape(re.search(r'<a href="([^"]*restore[^"]*)"', text)[1])
    assert as_editor.post(link, {"base": 0, "lease": "none"}).status_code == 302
    assert store.get(prefix + b"gone").value == b"value"
    assert "no-deleted-keys" in states(range_page(as_editor, prefix, show="deleted"))


def test_revision_page_shows_old_and_new_values_of_changed_keys(as_viewer, store, prefix) -> None:
    store.put(prefix + b"a", b"old\n")
    store.put(prefix + b"c", b"gone\n")
    ops = [
        rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=prefix + b"a", value=b"new\n")),
        rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=prefix + b"b", value=b"made\n")),
        rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=prefix + b"c")),
    ]
    request = rpc_pb2.TxnRequest(success=ops)
    revision = store.client.write(lambda s: s.kv.Txn, request, CALL_SECONDS_MAX).header.revision
    store.put(prefix + b"d", b"later")
    page = as_viewer.get(reverse("revision", args=["one", revision]))
    text = words(page.text)
    assert fact(page, "keys") == "3"
    for piece in ("Put " + show(prefix) + "a", "−old +new", "+made", "−gone"):
        assert piece in text
    assert "later" not in text


def test_revision_page_explains_future_compacted_and_invalid_revisions(
    as_viewer, store, prefix
) -> None:
    store.put(prefix, b"v")
    newest = store.put(prefix, b"v")
    store.compact(newest - 1)
    for revision, status, shown in (
        (newest, 200, ".change"),
        (newest + 1, 404, "[data-state=future]"),
        (newest - 1, 410, "[data-state=compacted]"),
        (1, 410, "[data-state=compacted]"),
        (2**63, 400, "#error-page"),
        (0, 400, "#error-page"),
    ):
        response = as_viewer.get(reverse("revision", args=["one", revision]))
        assert (response.status_code, len(select(response, shown))) == (status, 1), revision


# --- without a server -----------------------------------------------------------------------------


@pytest.mark.parametrize(("compacted", "newest"), [(0, 1), (0, 10**12), (7, 7), (7, 8)])
def test_history_timeline_draws_all_revisions_within_its_bounds(
    compacted: int, newest: int
) -> None:
    bar = window(compacted, newest, range(max(1, newest - 3), newest + 2))
    assert all(bar.bar_start <= tick < 1000 for tick in bar.ticks)
    assert bool(bar.ticks) == (newest > compacted)


def test_read_only_cluster_client_has_no_put_method() -> None:
    assert not hasattr(gateway.Reader, "put")
