"""The timeline, its filters, and reverting a revision."""

from __future__ import annotations

import json

import pytest
from django.utils import timezone

from console.cluster_api import Reader, events, timeline
from console.domain.byte_text import show
from console.jobs import runner
from console.models import AuditRow
from console.pages.history.forms import PeriodField
from console.web.change_rows import PAGE_ROWS_MAX
from kvserver.admin.history import changes
from kvserver.admin.history.change_summary import summarize
from kvserver.admin.history.replay import WatchStream
from kvserver.client.key_ranges import prefix_end
from kvserver.client.txn import Delete, Put, Txn, txn_request
from tests.console.support import shapes
from tests.console.support.pages import (
    errors,
    fact,
    revisions,
    select,
    states,
    texts,
)
from tests.console.support.previews import apply, ask, effect, follow, press
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.support.recorded_writes import replay, write_node_heartbeats

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


@pytest.fixture(autouse=True)
def jobs_run_in_the_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))


def history(browser, prefix: bytes, **params: object) -> str:
    response = browser.get("/c/one/history", {"prefix": show(prefix), **params})
    assert response.status_code == 200
    return response.text


def click(browser, page, text: str) -> str:
    """Follow the first link with this text."""
    link = select(page, "a")[texts(page, "a").index(text)]
    return browser.get(link["href"]).text


def counts_of(browser, page) -> str:
    """Load the list next to the log."""
    [lazy] = select(page, "#counts")
    return browser.get(lazy["hx-get"]).text


def send(store: Store, *operations: Put | Delete) -> int:
    request = txn_request(Txn((), operations))
    return store.client.write(lambda s: s.kv.Txn, request, CALL_SECONDS_MAX).header.revision


def restore_links(page) -> list[str]:
    return [str(link["href"]) for link in select(page, "a[href*='restore-previous']")]


def values(store: Store, prefix: bytes, names: bytes) -> list[bytes | None]:
    found = (store.get(prefix + bytes([name])) for name in names)
    return [kv.value if kv else None for kv in found]


def test_timeline_has_one_row_for_each_request(as_viewer, store, prefix) -> None:
    created = store.put_all({prefix + b"dir/%d" % number: b"v" for number in range(23)})
    store.put(prefix + b"a", b"22\n")
    changed = store.put(prefix + b"a", b"23\n")
    deleted = send(store, Delete(prefix + b"dir/", prefix_end(prefix + b"dir/")))
    page = history(as_viewer, prefix)
    rows = select(page, ".timeline > li")
    assert revisions(page) == [deleted, changed, changed - 1, created]
    assert [row["data-state"] for row in rows] == ["deleted", "changed", "created", "created"]
    assert (fact(rows[0], "keys"), texts(rows[0], "a .mono")) == ("23", [f"{show(prefix)}dir/"])
    assert texts(rows[1], ".what-changed") == ["22 → 23"]
    assert not restore_links(page)


@pytest.mark.parametrize(
    "limit",
    [
        "console.web.change_rows.PAGE_ROWS_MAX",
        "kvserver.admin.history.changes.FIRST_WINDOW_REVISIONS",
    ],
)
def test_pages_list_every_revision_once(as_viewer, store, prefix, monkeypatch, limit) -> None:
    monkeypatch.setattr(limit, 3)
    written = [store.put(prefix + b"%d" % number, b"v") for number in range(7)]
    page = history(as_viewer, prefix, since=written[0])
    seen = revisions(page)
    while earlier := select(page, "a[rel=next]"):
        page = as_viewer.get(earlier[0]["href"]).text
        seen += revisions(page)
    assert seen == written[::-1]


def test_window_with_too_many_events_is_read_again_in_parts(
    as_viewer, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(changes, "FIRST_WINDOW_REVISIONS", 2)
    monkeypatch.setattr(changes, "WINDOW_EVENTS", 2)
    written = [store.put_all({prefix + b"a": b"", prefix + b"b": b""}) for _ in range(5)]
    for _ in range(2):
        store.put(b"/elsewhere", b"")
    assert revisions(history(as_viewer, prefix, since=written[0])) == written[::-1]


def test_repeated_changes_each_have_their_row_author_and_restore(as_editor, store, prefix) -> None:
    as_editor.post("/c/one/keys/new", {"key": show(prefix + b"a"), "value": "0"})
    written = [store.put(prefix + b"a", b"%d" % number) for number in range(1, 12)]
    page = history(as_editor, prefix)
    assert revisions(page) == [*reversed(written), written[0] - 1]
    assert len(set(restore_links(page))) == 12
    assert ["eddie" in row for row in texts(page, ".timeline > li")] == [False] * 11 + [True]


def test_first_page_compares_only_its_own_rows(as_viewer, store, prefix, monkeypatch) -> None:
    for beat in range(PAGE_ROWS_MAX + 5):
        store.put(prefix, shapes.patroni_member(beat))
    compared = []

    def counting(*values):
        compared.append(values)
        return summarize(*values)

    monkeypatch.setattr("console.domain.history.changes.summarize", counting)
    assert len(revisions(history(as_viewer, prefix))) == len(compared) == PAGE_ROWS_MAX


@pytest.mark.parametrize("link", ["Hide key", "Hide folder"])
def test_hidden_changes_return_when_the_filter_is_removed(as_viewer, store, prefix, link) -> None:
    edited = store.put(prefix + b"config", b"v")
    beat = store.put(prefix + b"a&b/\xff #", b"v")
    page = click(as_viewer, history(as_viewer, prefix), link)
    assert revisions(page) == [edited]
    remove = select(page, ".change-filter a")[-1]
    assert revisions(as_viewer.get(remove["href"]).text) == [beat, edited]


@pytest.mark.parametrize("path", ["history", "key/history", "watch"])
def test_hiding_a_field_leaves_the_changes_of_other_fields(as_viewer, store, prefix, path) -> None:
    values = [(b"a", 0), (b"a", 1), (b"b", 2), (b"b", 2), (b"b", 3)]
    written = [store.put(prefix, b"role: %s\nbeat: %d" % value) for value in values]
    store.put(prefix + b"other", b"")
    page = as_viewer.get(f"/c/one/{path}", {"key": show(prefix)})
    page = click(as_viewer, page, "Hide changes of only these fields")
    assert revisions(page) == [written[2], written[0]]


def test_field_filter_does_not_confirm_the_fields_of_a_secret(as_viewer, store, prefix) -> None:
    written = [store.put(prefix + b"password", b'{"guess": %d}' % number) for number in (1, 2)]
    assert revisions(history(as_viewer, prefix, hide_field="guess")) == written[::-1]


def test_period_begins_with_the_first_change_after_its_time(
    as_viewer, store, prefix, monkeypatch
) -> None:
    before, after = store.put(prefix, b"1"), store.put(prefix, b"2")
    monkeypatch.setattr(
        "console.pages.history.timeline.revision_bounds", lambda *_: (before, before, False)
    )
    assert revisions(history(as_viewer, prefix, since="1 hour ago")) == [after]
    assert revisions(history(as_viewer, prefix, until="1 hour ago")) == [before]


def test_transaction_shows_its_fields_also_in_large_values(as_viewer, store, prefix) -> None:
    for number in (1, 2):
        large = b'{"pad": "%s", "b": %d}' % (b"x " * 24_000, number)
        store.put_all({prefix + b"a": b"a: %d" % number, prefix + b"b": large})
    assert texts(history(as_viewer, prefix), ".change-line > span")[:2] == ["a: 1 → 2", "b: 1 → 2"]


def test_transaction_shows_the_changed_key_and_links_to_the_rest(as_viewer, store, prefix) -> None:
    settings = {prefix + b"%d" % number: b"old" for number in range(9)}
    store.put_all(settings)
    store.put_all(settings | {prefix + b"7": b"new"})
    page = history(as_viewer, prefix)
    assert texts(page, "[data-state=changed] .change-key") == ["7 old → new"]
    keys = texts(
        click(as_viewer, page, "8 more keys with the same value as before"), ".change h2 a"
    )
    assert (keys[0], len(keys)) == (show(prefix + b"7"), 9)


def test_counts_name_their_span_and_show_or_hide_an_entry(as_viewer, store, prefix) -> None:
    edited = store.put(prefix + b"config", b"v")
    nodes = {prefix + b"nodes/%d" % number: b"" for number in range(20)}
    beats = [store.put_all(nodes) for _ in range(2)]
    counts = counts_of(as_viewer, history(as_viewer, prefix, since=edited))
    assert fact(counts, "span").startswith(f"Revisions {edited} to {beats[1]}")
    assert (texts(counts, "li b"), revisions(counts)) == (["40", "1"], [beats[1], edited])
    assert revisions(click(as_viewer, counts, "nodes/")) == beats[::-1]
    page = click(as_viewer, counts, "Hide")
    assert revisions(page) == revisions(counts_of(as_viewer, page)) == [edited]


def test_counts_offer_the_revisions_before_their_span(as_viewer, store, prefix, monkeypatch):
    monkeypatch.setattr("console.pages.history.timeline.COUNTED_REVISIONS_MAX", 2)
    edited = store.put(prefix + b"config", b"v")
    for _ in range(2):
        store.put(prefix + b"beat", b"")
    counts = counts_of(as_viewer, history(as_viewer, prefix, since=edited))
    earlier = counts_of(as_viewer, click(as_viewer, counts, "Go to earlier revisions"))
    assert revisions(earlier) == [edited]
    assert "Go to earlier revisions" not in texts(earlier, "a")


def test_counts_stop_at_their_size_limit(as_viewer, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(timeline, "BYTES_MAX", 1000)
    monkeypatch.setattr(changes, "FIRST_WINDOW_REVISIONS", 1)
    store.put(prefix, bytes(1000))
    last = store.put(prefix, b"")
    counts = history(as_viewer, prefix, show="counts")
    assert fact(counts, "span").startswith(f"Revisions {last} to {last}")
    assert texts(counts, "li b") == ["1"]


def test_recorded_edits_are_found_in_two_clicks_among_heartbeats(as_viewer, store, prefix) -> None:
    def lines_after(*links: str) -> set[str]:
        page = history(as_viewer, prefix)
        for link in links:
            page = click(as_viewer, counts_of(as_viewer, page), link)
        return set(texts(page, ".change-line"))

    replay(store.client, prefix, idle_seconds=300)
    write_node_heartbeats(store.client, nodes=100, seconds=300, prefix=prefix)
    assert lines_after("registry/deployments/") >= {
        "spec.replicas: 3 → 5",
        'spec.template.spec.containers[shop].image: "shop:1.4" → "shop:1.5"',
        'spec.template.spec.containers[shop].env[LOG_LEVEL].value: "info" → "debug"',
    }
    assert lines_after("service/pg/", "config") >= {
        'postgresql.parameters.work_mem: "4MB" → "64MB"',
        "ttl: 30 → 60",
    }
    store.compact(store.revision())  # later tests on this member needn't search these revisions


def test_deletion_mentions_a_lease_only_if_the_key_had_one(as_viewer, store, prefix) -> None:
    lease = store.grant_lease(600)
    store.put(prefix + b"leased", b"v", lease)
    store.put(prefix + b"plain", b"v")
    store.client.revoke_lease(lease)
    store.delete(prefix + b"plain")
    notes = texts(history(as_viewer, prefix), "[data-state=deleted] .what-changed")
    assert notes == ["", "Had a lease, which may have expired"]


def test_timeline_is_filtered_by_a_part_of_the_key(as_viewer, store, prefix) -> None:
    wanted = store.put(prefix + "a/Ärger".encode(), b"v")
    store.put(prefix + b"a/users", b"v")
    assert revisions(history(as_viewer, prefix, text="äRGER")) == [wanted]


@pytest.mark.only_on_etcd
def test_search_that_runs_out_of_time_says_so(as_viewer, store, prefix, monkeypatch) -> None:
    old = store.put(prefix, b"v")
    store.put(b"/elsewhere", b"v")
    monkeypatch.setattr(changes, "FIRST_WINDOW_REVISIONS", 1)
    monkeypatch.setattr(timeline, "SEARCH_SECONDS", -1)
    page = history(as_viewer, prefix)
    assert {"no-changes", "cut-short"} <= set(states(page))
    assert revisions(as_viewer.get(select(page, "a[rel=next]")[0]["href"]).text) == [old]
    monkeypatch.setattr(events, "HISTORY_SECONDS", 0.0)
    assert "cut-short" in states(history(as_viewer, prefix))


def test_timeline_is_filtered_by_author_and_time(as_editor, store, prefix) -> None:
    first = store.put(prefix + b"a", b"v")
    as_editor.post("/c/one/keys/new", {"key": show(prefix + b"b"), "value": "v"})
    last = store.put(prefix + b"c", b"v")
    assert revisions(history(as_editor, prefix, author="Eddie")) == [first + 1]
    assert revisions(history(as_editor, prefix, since=last)) == [last]
    assert revisions(history(as_editor, prefix, until=first)) == [first]
    assert len(revisions(history(as_editor, prefix, since="1 day ago"))) == 3
    assert not revisions(history(as_editor, prefix, since="2999-01-01"))
    assert errors(as_editor.get("/c/one/history", {"until": "soon"})) == {"until"}


@pytest.mark.parametrize(("since", "until"), [("50", "10"), ("1 min ago", "1 hour ago")])
def test_period_that_ends_before_it_begins_is_an_error(as_viewer, since, until) -> None:
    assert errors(as_viewer.get("/c/one/history", {"since": since, "until": until})) == {"until"}
    for end in since, until:
        assert not errors(as_viewer.get("/c/one/history", {"since": end, "until": end}))


@pytest.mark.parametrize(
    ("text", "end"),
    [
        ("2026-03-02 20:16", "20:16:59.999999"),
        ("2026-03-02T21:16+01:00", "20:16:59.999999"),
        ("2026-03-02 21:16:05 +01:00", "20:16:05.999999"),
    ],
)
def test_period_includes_its_last_minute(text: str, end: str) -> None:
    with timezone.override("UTC"):
        assert str(PeriodField("To").clean(text).time()) == end
        assert PeriodField("From", is_since=True).clean(text).second < 59


def test_pasted_prefix_is_trimmed(as_viewer, store, prefix) -> None:
    plain, spaced = store.put(prefix + b"a", b"v"), store.put(prefix + b" b", b"v")
    for ending, found in (" ", [spaced, plain]), ("\\x20", [spaced]):
        page = as_viewer.get("/c/one/history", {"prefix": show(prefix) + ending})
        assert revisions(page.text) == found


def test_both_tabs_keep_and_apply_the_filters(as_viewer, store, prefix) -> None:
    store.put_all({prefix + name: b"v" for name in (b"x1", b"x2", b"y")})
    send(store, Delete(prefix, prefix_end(prefix)))
    page = history(as_viewer, prefix, text="x", hide=show(prefix + b"x2"))
    deleted = click(as_viewer, page, "Deleted keys")
    assert texts(deleted, ".deleted tbody th") == [show(prefix + b"x1")]
    assert texts(click(as_viewer, deleted, "Changes"), ".range") == texts(page, ".range")
    assert "no-deleted-keys" in states(history(as_viewer, prefix, show="deleted", author="bea"))


def test_counts_of_an_empty_history_report_no_failure(as_viewer, prefix) -> None:
    assert states(counts_of(as_viewer, history(as_viewer, prefix, until=1))) == ["no-changes"]


@pytest.mark.only_on_etcd
def test_period_without_records_is_marked_as_approximate(as_viewer, store, prefix) -> None:
    store.put(prefix, b"v")
    assert "approximate-period" in states(history(as_viewer, prefix, until="1 day ago"))


def test_restore_previous_undoes_one_request_and_can_be_undone(as_editor, store, prefix) -> None:
    store.put_all({prefix + b"a": b"old", prefix + b"d": b""})
    send(store, Put(prefix + b"a", b"new"), Put(prefix + b"c", b"made"), Delete(prefix + b"d"))
    store.put(prefix + b"b", b"later")
    preview = as_editor.get(restore_links(history(as_editor, prefix))[1], follow=True)
    assert effect(preview) == "Create 1, change 1 and delete 1 key"
    done = apply(as_editor, preview)
    assert values(store, prefix, b"abcd") == [b"old", b"later", None, b""]
    assert AuditRow.objects.latest("id").outcome == "done"
    assert fact(select(history(as_editor, prefix), ".timeline > li")[0], "author") == "eddie"
    store.put(prefix + b"b", b"latest")
    apply(as_editor, follow(as_editor, done, "Undo"))
    assert values(store, prefix, b"abcd") == [b"new", b"latest", b"made", None]


@pytest.mark.parametrize(
    "writes", [["put"], ["delete"], ["put", "put"], ["put", "delete"], ["delete", "put"]], ids=str
)
def test_restore_previous_of_one_key_replays_nothing_and_warns_of_later_changes(
    as_editor, store, prefix, monkeypatch, writes
) -> None:
    store.put(prefix, b"old")
    for write in writes:
        send(store, Put(prefix, b"new") if write == "put" else Delete(prefix))
    link = restore_links(history(as_editor, prefix))[-2]
    monkeypatch.delattr(WatchStream, "create")
    address = as_editor.get(link).url
    assert address.startswith("/c/one/key/restore?")
    question = as_editor.get(address)
    assert ("changed" in states(question)) == (len(writes) > 1)
    [revision_link] = select(question, "[data-fact=only-this-key] a")
    assert revision_link["href"] == f"/c/one/revision/{address.rpartition('undoes=')[2]}"
    fields = {field["name"]: field["value"] for field in select(question, ".confirm input")}
    as_editor.post(address, fields)
    assert store.get(prefix).value == b"old"


@pytest.mark.parametrize("shown", [b"old", b"replaced"])
def test_restore_previous_of_half_a_move_opens_the_preview(as_editor, store, prefix, shown) -> None:
    store.put_all({prefix + b"old": b"v", prefix + b"replaced": b"other"})
    target = b"new" if shown == b"old" else shown
    send(store, Put(prefix + target, b"v"), Delete(prefix + b"old"))
    link = restore_links(history(as_editor, prefix + shown))[0]
    assert effect(as_editor.get(link, follow=True)) == "Move 1 key"


def test_restore_previous_leaves_hidden_keys_alone(as_editor, store, prefix) -> None:
    for value in (b"1", b"2"):
        store.put_all({prefix + name: value for name in (b"a", b"b", b"c")})
    [link, _] = restore_links(history(as_editor, prefix, hide=show(prefix + b"b")))
    preview = as_editor.get(link, follow=True)
    assert effect(preview) == "Change 2 keys" and "note" in states(preview)
    apply(as_editor, preview)
    assert values(store, prefix, b"abc") == [b"1", b"2", b"1"]


def test_restore_previous_skips_keys_that_changed_again_unless_included(
    as_editor, store, prefix
) -> None:
    store.put_all({prefix + b"a": b"1", prefix + b"b": b"1"})
    store.put_all({prefix + b"a": b"2", prefix + b"b": b"2"})
    store.put(prefix + b"b", b"3")
    preview = as_editor.get(restore_links(history(as_editor, prefix))[1], follow=True)
    assert (effect(preview), fact(preview, "changed-selected")) == ("Change 1 key", "Left alone.")
    apply(as_editor, preview)
    assert values(store, prefix, b"ab") == [b"1", b"3"]
    again = as_editor.get(restore_links(history(as_editor, prefix))[2], follow=True)
    apply(as_editor, press(as_editor, again, "Include"))
    assert values(store, prefix, b"ab") == [b"1", b"1"]


def test_restore_previous_writes_nothing_after_a_concurrent_change(
    as_editor, store, prefix
) -> None:
    store.put(prefix + b"a", b"1")
    preview = as_editor.get(restore_links(history(as_editor, prefix))[0], follow=True)
    store.put(prefix + b"a", b"2")
    assert "has-conflicts" in states(apply(as_editor, preview))
    assert values(store, prefix, b"a") == [b"2"]


def test_restore_previous_of_an_unavailable_revision_is_refused(as_editor, store, prefix) -> None:
    newest = store.put(prefix, b"1")
    store.compact(newest)
    for revision, status in ((newest, 410), (newest + 1, 404), (1, 400), ("x", 400)):
        response = as_editor.get(
            "/c/one/keys/restore-previous",
            {"start": show(prefix), "end": "~", "revision": revision},
        )
        assert response.status_code == status


@pytest.mark.parametrize("page", ["folder", "deleted keys", "revision"])
def test_deleted_prefix_is_restored_in_one_step(as_editor, store, prefix, page) -> None:
    store.put_all({prefix + b"a": b"1", prefix + b"b": b"2"})
    deleted = send(store, Delete(prefix, prefix_end(prefix)))
    if page == "folder":
        [lazy] = select(as_editor.get("/c/one/keys", {"prefix": show(prefix)}), "#last-deletions")
        offer = as_editor.get(lazy["hx-get"], headers={"HX-Target": lazy["id"]})
    elif page == "revision":
        offer = as_editor.get(f"/c/one/revision/{deleted}")
    else:
        offer = history(as_editor, prefix, show="deleted")
    assert fact(offer, "keys") == "2"
    [link] = restore_links(offer)
    apply(as_editor, as_editor.get(link, follow=True))
    assert values(store, prefix, b"ab") == [b"1", b"2"]


@pytest.mark.parametrize("newer_deletions", [0, 6])
def test_deleted_keys_leads_to_the_keys_that_it_has_not_checked(
    as_editor, store, prefix, monkeypatch, newer_deletions
) -> None:
    monkeypatch.setattr("console.domain.history.timeline.DELETIONS_MAX", 2)
    store.put_all({prefix + name: b"old" for name in (b"a", b"b", b"c")})
    send(store, Delete(prefix, prefix_end(prefix)))
    store.put_all({prefix + name: b"new" for name in (b"a", b"b")})
    for number in range(newer_deletions):
        folder = prefix + b"%d/" % number
        store.put_all({folder + b"x": b"", folder + b"y": b""})
        send(store, Delete(folder, prefix_end(folder)))
    page = history(as_editor, prefix, show="deleted")
    assert "unchecked" in states(page)
    assert not {"no-deleted-keys", "searching"} & set(states(page))
    link = select(page, "[data-state=restorable] .btn")[-1]
    apply(as_editor, as_editor.get(link["href"], follow=True))
    assert values(store, prefix, b"abc") == [b"new", b"new", b"old"]


def test_deleted_keys_says_above_the_table_that_earlier_deletions_may_follow(
    as_editor, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr("console.pages.history.views_range.DELETED_KEYS_MAX", 2)
    store.compact(store.put_all({prefix + name: b"v" for name in (b"a1", b"a2", b"b1", b"b2")}))
    for part in (b"a", b"b"):
        send(store, Delete(prefix + part, prefix_end(prefix + part)))
    page = history(as_editor, prefix, show="deleted")
    remark, _table = select(page, "[data-state=earlier-deletions][data-incomplete], table.deleted")
    last_page = as_editor.get(select(remark, "a")[0]["href"])
    assert texts(last_page, "table.deleted th a") == [show(prefix + b"a1"), show(prefix + b"a2")]
    assert "earlier-deletions" not in states(last_page)


@pytest.mark.parametrize("situation", ["few", "many", "far apart", "partly compacted"])
def test_emptied_folder_leads_to_restoring_all_of_its_keys(
    as_editor, store, prefix, monkeypatch, situation
) -> None:
    if situation == "far apart":
        monkeypatch.setattr(changes, "FIRST_WINDOW_REVISIONS", 1)
    names = b"ab" if situation == "few" else b"abcdefg"
    before = store.put_all({prefix + bytes([name]): b"v" for name in names})
    for name in names:
        store.delete(prefix + bytes([name]))
    if situation == "partly compacted":
        store.compact(store.revision() - 1)
    url = f"/c/one/history?prefix={show(prefix)}"
    offer = as_editor.get(url, headers={"HX-Target": "last-deletions"})
    assert select(offer, "[data-incomplete]") or situation == "few"
    form = follow(as_editor, offer.text.join(["<main>", "</main>"]), "Restore the whole folder")
    assert select(form, "[name=prefix]")[0]["value"] == show(prefix)
    if situation != "partly compacted":  # then only a backup has all keys
        apply(as_editor, ask(as_editor, "restore_keys", prefix=prefix, revision=before))
        assert values(store, prefix, names) == [b"v"] * len(names)


@pytest.mark.parametrize("is_search_complete", [True, False])
def test_mistyped_prefix_offers_no_restore_after_a_compaction(
    as_editor, store, prefix, monkeypatch, is_search_complete
) -> None:
    store.compact(store.put(prefix + b"prod/a", b"1"))
    store.put(prefix + b"prod/a", b"2")
    newest = store.put(prefix + b"prod/a", b"3")
    if not is_search_complete:
        monkeypatch.setattr(Reader, "recent_start", lambda *_: newest)
    url = f"/c/one/history?prefix={show(prefix)}prdo/"
    offer = as_editor.get(url, headers={"HX-Target": "last-deletions"})
    assert texts(offer, "a") == ([] if is_search_complete else ["View deleted keys"])


def test_restore_previous_undoes_both_halves_of_a_move_together(as_editor, store, prefix) -> None:
    store.put(prefix + b"old/a", b"v")
    send(store, Put(prefix + b"new/a", b"v"), Delete(prefix + b"old/a"), Put(prefix + b"x", b""))
    half, whole = (restore_links(history(as_editor, prefix + name))[0] for name in (b"new/", b""))
    page = as_editor.get(half, follow=True)
    assert effect(page) == "Move 1 key" and "note" in states(page)
    store.put(prefix + b"old/a", b"theirs")
    apply(as_editor, follow(as_editor, apply(as_editor, page), "Preview again"))
    assert store.get(prefix + b"new/a").value == b"v"
    assert "note" not in states(as_editor.get(whole, follow=True))


@pytest.mark.parametrize("tab", ["changes", "deleted"])
def test_deletion_is_listed_and_restored_without_replaying_old_values(
    as_editor, store, prefix, monkeypatch, tab
) -> None:
    def checked_create(stream, request):
        assert not request.prev_kv, "this can take minutes on etcd"
        return create(stream, request)

    create = WatchStream.create
    monkeypatch.setattr(WatchStream, "create", checked_create)
    store.put_all({prefix + b"a": b"v", prefix + b"b": b"v"})
    send(store, Delete(prefix, prefix_end(prefix)))
    link = restore_links(history(as_editor, prefix, show=tab))[0]
    assert effect(as_editor.get(link, follow=True)) == "Create 2 keys"


@pytest.mark.parametrize("count", [6, 100, 101, 150])
def test_row_counts_all_changed_fields(as_viewer, store, prefix, count) -> None:
    for value in (1, 2):
        store.put(prefix + b"a", json.dumps({f"f{n}": value for n in range(count)}).encode())
    assert texts(history(as_viewer, prefix), ".more-lines summary") == [f"{count - 5} more"]
