"""The watch page and its socket, against real servers."""

from __future__ import annotations

import asyncio
import html
import json
import re
from collections import Counter
from importlib import import_module

import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.urls import reverse

from console.cluster_api import Reader, Unreachable
from console.cluster_api.feed import EventCounts, Feed, Part, feed_of
from console.domain.byte_text import show
from console.domain.history.cursors import Cursor, Position, pack
from console.domain.roles import Role
from console.models import Account, Cluster, PersonalCredentials
from console.pages.watch import consumer, late_authors, views
from console.web import live
from console.web.key_urls import pairs_url
from kvserver.client import CallFailed, Client
from kvserver.client.key_ranges import KeyRange, prefix_range
from kvserver.client.resumable_watch import Events
from kvserver.errors import Code
from kvserver.proto import kv_pb2
from tests.console.support.accounts import make_account
from tests.console.support.hostile import HOSTILE
from tests.console.support.pages import counts, errors, revisions, select, states, texts, words
from tests.console.support.sockets import (
    SECONDS_MAX,
    WatchClient,
    closed_with,
    session_of,
    socket,
    viewer,
)
from tests.console.support.store import Store
from tests.support.members.servers import ServerProcess, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.django_db(transaction=True)]


@pytest.fixture(autouse=True)
def reset_open_watches(monkeypatch) -> None:
    """Reset the count of open watches, which a failed test may have left above zero."""
    monkeypatch.setattr(consumer.WatchConsumer, "ranges_open", Counter())


# --- the page without scripts -------------------------------------------------------------------


def page(browser, *pairs: tuple[str, str], **query: str):
    return browser.get(pairs_url(reverse("watch", args=["one"]), [*pairs, *query.items()]))


def position_in(text: str) -> dict:
    return json.loads(html.unescape(re.search(r'data-position="([^"]*)"', text)[1]))


@pytest.mark.also_on_etcd
def test_watch_page_shows_the_newest_events_without_scripts(
    as_viewer, store: Store, prefix
) -> None:
    written = [store.put(prefix + b"a", b"1"), store.put(prefix + b"a", b"2")]
    written.append(store.delete(prefix + b"a"))
    text = page(as_viewer, prefix=show(prefix)).text
    assert revisions(text) == written[::-1]
    assert revisions(page(as_viewer, prefix=show(prefix), show="puts").text) == written[1::-1]
    assert revisions(page(as_viewer, prefix=show(prefix), show="deletes").text) == written[2:]
    [[start, _, revision]] = position_in(page(as_viewer, prefix=show(prefix)).text)["at"]
    assert (bytes.fromhex(start), int(revision)) == (prefix, written[-1] + 1)


@pytest.mark.also_on_etcd
def test_watch_page_merges_the_events_of_several_ranges_into_one_list(
    as_viewer, store: Store, prefix
) -> None:
    written = [store.put(prefix + part, b"v") for part in (b"a/1", b"b/1", b"c/1", b"a/2")]
    ranges = [("prefix", show(prefix + part)) for part in (b"a/", b"c/", b"a/1")]
    text = page(as_viewer, *ranges).text
    assert revisions(text) == [written[3], written[2], written[0]]
    assert len(position_in(text)["at"]) == 2  # one range lies in another
    without = re.search(r'<a href="([^"]*)" aria-label="Stop watching [^"]*/c/…"', text)[1]
    assert revisions(as_viewer.get(html.unescape(without)).text) == [written[3], written[0]]


def test_watch_text_filter_ignores_case(as_viewer, store, prefix) -> None:
    written = [store.put(prefix + key, b"v") for key in (b"ORDERS/1", b"users/1", b"orders/\xff")]
    text = page(as_viewer, prefix=show(prefix), text="orders/").text
    assert revisions(text) == [written[2], written[0]]
    assert revisions(page(as_viewer, prefix=show(prefix), text=r"\xff").text) == [written[2]]
    text = page(as_viewer, prefix=show(prefix), text="none").text
    assert not revisions(text) and 'data-state="no-match"' in text


def test_hidden_keys_take_no_place_on_the_watch_page(as_viewer, store, prefix) -> None:
    edited = store.put(prefix + b"config", b"v")
    for _ in range(11):
        store.put_all({prefix + b"nodes/%d" % number: b"" for number in range(100)})
    hide = select(page(as_viewer, prefix=show(prefix)), "a[href*=hide_prefix]")[0]
    assert revisions(as_viewer.get(hide["href"]).text) == [edited]


def test_watch_page_has_the_rows_of_history(as_viewer, store, prefix) -> None:
    for value in (b"1", b"2"):
        store.put_all({prefix + b"a": b"same", prefix + b"b": value})
    history = as_viewer.get("/c/one/history", {"prefix": show(prefix)})
    watch = page(as_viewer, prefix=show(prefix))
    assert texts(watch, ".timeline > li") == texts(history, ".timeline > li")


@pytest.mark.parametrize(("key", "value"), HOSTILE.items())
def test_watch_page_escapes_hostile_keys_and_values(as_viewer, store, prefix, key, value) -> None:
    store.put(prefix + key, value)
    store.put(prefix + key, value)
    text = page(as_viewer, prefix=show(prefix)).text
    assert show(prefix + key) in html.unescape(text)
    for bad in ("<script>alert", "<img src=x", "\u202e"):
        assert bad not in text


@pytest.mark.parametrize(
    "query", [{"prefix": "\\"}, {"key": "b", "end": "a"}, {"key": "b", "end": "b"}, {"show": "x"}]
)
def test_watch_page_explains_an_invalid_range(as_viewer, query) -> None:
    response = page(as_viewer, **query)
    assert response.status_code == 400
    assert errors(response) == {list(query)[-1]}
    assert "ws-connect" not in response.text  # a typo must not watch all keys
    response = page(as_viewer, ("prefix", "/t/"), *query.items())
    assert response.status_code == 400
    assert errors(response) == {list(query)[-1]}
    for name in query.keys() - {"show"}:
        assert select(response, f"#{name}")[0]["value"] == query[name]
    assert "ws-connect" in response.text


@pytest.mark.also_on_etcd
def test_hiding_a_key_keeps_all_other_events_since_the_start(as_viewer, store, prefix) -> None:
    written = [store.put(prefix + b"quiet", b"v")]
    store.put(prefix + b"noisy", b"v")
    hide = select(page(as_viewer, prefix=show(prefix)), "a[href*='hide=']")[0]
    written += [store.put(prefix + b"%d" % number, b"v") for number in range(45)]
    response = as_viewer.get(hide["href"])
    assert revisions(response.text) == written[::-1]
    assert not select(response, "[data-incomplete]")


def test_events_since_the_start_that_are_not_listed_are_marked(
    as_viewer, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(views, "ROWS_MAX", 2)
    written = [store.put(prefix, b"%d" % number) for number in range(6)]
    store.compact(written[1])
    response = page(as_viewer, ("from", str(written[0])), prefix=show(prefix))
    assert revisions(response.text) == [written[5], written[4]]
    marked = [
        counts(response)[f"{gap}-{end}"] for gap in ("gap", "dropped") for end in ("first", "last")
    ]
    assert marked == written[:4]


@pytest.mark.also_on_etcd
def test_watch_from_a_future_revision_is_empty(as_viewer, prefix) -> None:
    response = page(as_viewer, ("from", str(2**62)), prefix=show(prefix))  # as after a restore
    assert response.status_code == 200 and not select(response, "#watch-rows > li")


def test_filter_by_author_marks_events_without_an_author(
    as_viewer, store, prefix, monkeypatch
) -> None:
    first = store.put(prefix, b"v")
    query = {"prefix": show(prefix), "author": "127.0.0.1", "from": str(first)}
    assert revisions(page(as_viewer, **query).text) == [first]
    monkeypatch.setattr("console.cluster_api.authors.read_authors", lambda *_: {})
    response = page(as_viewer, **query)
    assert "unknown-authors" in states(response) and not select(response, "#watch-rows > li")


# --- the socket ---------------------------------------------------------------------------------


async def start_of(store: Store) -> int:
    return await sync_to_async(store.revision)() + 1


@pytest.mark.also_on_etcd
async def test_watch_socket_sends_events_with_their_diffs(
    server: ServerProcess, store, prefix
) -> None:
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start)
    await watch.until(lambda w: 'data-live="on"' in w.text)
    a = await sync_to_async(store.put)(prefix, b"old\n")
    b = await sync_to_async(store.put)(prefix, b"new\n")
    c = await sync_to_async(store.delete)(prefix)
    await watch.until(lambda w: len(w.revisions) == 3 and "<b>3</b> new events" in w.text)
    assert watch.revisions == [c, b, a]
    assert "old → new" in texts(watch.text, ".what-changed")
    assert json.loads(watch.position)["at"][0][2] == str(c + 1)
    assert json.loads(watch.position)["counted"] == ["1", "1", "1"]
    assert "<b>1</b> created" in watch.text
    await watch.close()


@pytest.mark.also_on_etcd
async def test_watch_resumes_at_its_position_after_a_reconnect(server, store, prefix):
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start)
    first = await sync_to_async(store.put)(prefix, b"1")
    await watch.until(lambda w: w.revisions == [first])
    await watch.close()
    missed = await sync_to_async(store.put)(prefix, b"2")
    again = await WatchClient(session, prefix).open(start, watch.position)
    await again.until(lambda w: w.revisions == [missed])
    assert json.loads(again.position)["counted"] == ["1", "1", "0"]
    await again.close()


@pytest.mark.parametrize("is_paused", [False, True])
async def test_quiet_watch_gets_heartbeats(server, store, prefix, monkeypatch, is_paused) -> None:
    monkeypatch.setattr(consumer, "HEARTBEAT_SECONDS", 0.01)
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start, pause=is_paused)
    await watch.until(lambda w: w.text.count(consumer.HEARTBEAT) == 2)
    await watch.close()


async def test_watch_that_reconnects_to_a_restored_cluster_stops(server, store, prefix) -> None:
    session, start = await viewer(server), await start_of(store)
    had = pack(Position((Cursor(prefix_range(prefix), start + 10**6),)))
    watch = await WatchClient(session, prefix).open(start, had)
    await watch.until(lambda w: "went back" in w.text or 'data-live="on"' in w.text)
    assert "went back" in watch.text
    await watch.close()


@pytest.mark.also_on_etcd
async def test_connection_lost_during_a_pause_loses_no_event(server, store, prefix) -> None:
    """Events held back by a pause haven't been shown: they are sent again after a reconnect."""
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start, pause=True)
    written = [await sync_to_async(store.put)(prefix, b"%d" % number) for number in range(3)]
    await watch.until(lambda w: "Paused: 3 waiting" in words("<main>" + w.text))
    assert json.loads(watch.position)["at"] == [
        [prefix.hex(), prefix_range(prefix).end.hex(), str(start)]
    ]
    await watch.close()
    again = await WatchClient(session, prefix).open(start, watch.position)
    await again.until(lambda w: len(w.revisions) == 3)
    assert again.revisions == written[::-1]
    await again.close()


async def test_text_filter_applies_to_the_socket(server, store, prefix) -> None:
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix, text="Wanted").open(start)
    await sync_to_async(store.put)(prefix + b"other", b"v")
    written = await sync_to_async(store.put)(prefix + b"wanted", b"v")
    await watch.until(lambda w: w.revisions and "filtered out" in w.text)
    assert watch.revisions == [written]
    await watch.close()


@pytest.mark.parametrize(("key", "value"), HOSTILE.items())
async def test_watch_socket_escapes_hostile_keys_and_values(
    server, store, prefix, key, value
) -> None:
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start)
    for _ in range(2):
        await sync_to_async(store.put)(prefix + key, value)
    await watch.until(lambda w: len(w.revisions) == 2)
    assert show(prefix + key) in html.unescape(watch.text)
    for bad in ("<script>alert", "<img src=x", "\u202e", "\x00"):
        assert bad not in watch.text
    await watch.close()


@pytest.mark.also_on_etcd
async def test_compaction_during_a_reconnect_is_shown_as_a_gap(server, store, prefix) -> None:
    session, start = await viewer(server), await start_of(store)
    for _ in range(3):
        newest = await sync_to_async(store.put)(prefix, b"v")
    await sync_to_async(store.compact)(newest - 1)
    watch = await WatchClient(session, prefix).open(start)
    await watch.until(lambda w: w.revisions and "compacted" in counts(w.text))
    assert watch.revisions == [newest]
    assert counts(watch.text) == {
        "compacted": newest - 1,
        "gap-first": start,
        "gap-last": newest - 1,
    }
    # The server can't know whether the page showed these revisions before a filter was changed.
    assert "can no longer be read" in watch.text
    await watch.close()


@pytest.mark.also_on_etcd
async def test_burst_is_shown_whole_with_exact_times(server, store, prefix) -> None:
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start)
    await watch.until(lambda w: 'data-live="on"' in w.text)
    for batch in range(3):
        await sync_to_async(store.put_all)(
            {prefix + b"%d-%d" % (batch, n): b"" for n in range(100)}
        )
    await watch.until(lambda w: "<b>300</b> new events" in w.text)
    assert watch.text.count('data-time="exact"') == 3
    assert texts(watch.text, "[data-fact=keys]") == ["100"] * 3
    await watch.close()


@pytest.mark.only_on_etcd
async def test_reconnect_after_a_long_time_skips_old_revisions(
    server, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr("kvserver.admin.history.replay_limit.RECENT_REVISIONS", 1)
    session, start = await viewer(server), await start_of(store)
    written = [await sync_to_async(store.put)(prefix, b"v") for _ in range(3)]
    watch = await WatchClient(session, prefix).open(start)
    await watch.until(lambda w: w.revisions)
    assert watch.revisions == written[-1:] and "dropped" in states(watch.text)
    await watch.close()


async def test_field_filter_applies_to_the_socket(server, store, prefix) -> None:
    put = sync_to_async(store.put)
    await put(prefix, b"role: a\nbeat: 0")
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix, hide_field="beat").open(start)
    await put(prefix, b"role: a\nbeat: 1")
    promoted = await put(prefix, b"role: b\nbeat: 2")
    await watch.until(lambda w: w.revisions)
    assert watch.revisions == [promoted]
    assert "Restore" not in watch.text
    await watch.close()


async def test_socket_closes_and_loses_nothing_if_the_authors_are_unreadable(
    server, store, prefix, monkeypatch
) -> None:
    def fail(*_: object) -> None:
        raise CallFailed(Code.INTERNAL, "reading the author log failed", "m1", was_sent=True)

    session = await viewer(server)
    revision = await sync_to_async(store.put)(prefix, b"v")
    with monkeypatch.context() as patch:
        patch.setattr("console.cluster_api.authors.read_authors", fail)
        watch = await WatchClient(session, prefix, author="127.0.0.1").open(revision)
        assert await watch.closed_with() == consumer.CLOSE_NO_AUTHORS
        await watch.close()
    watch = await WatchClient(session, prefix, author="127.0.0.1").open(revision)
    await watch.until(lambda w: w.revisions)
    assert watch.revisions == [revision]
    await watch.close()


async def test_author_that_is_found_later_is_sent(server, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(late_authors, "RETRY_SECONDS", 0)
    session = await viewer(server)
    revision = await sync_to_async(store.put)(prefix, b"v")
    with monkeypatch.context() as patch:
        patch.setattr("console.cluster_api.authors.read_authors", lambda *_: {})
        watch = await WatchClient(session, prefix).open(revision)
        await watch.until(lambda w: w.revisions)
    assert not select(watch.text, "[data-fact=author]")
    await watch.until(lambda w: "watch-authors" in w.text)
    assert texts(watch.text, f"[data-author-of='{revision}'] b") == ["127.0.0.1"]
    await watch.close()


@pytest.mark.parametrize(("author", "shown"), [("127.0.0.1", 2), ("other", 0)])
async def test_only_the_authors_events_count_against_the_limit_of_rows(
    server, store, prefix, monkeypatch, author: str, shown: int
) -> None:
    monkeypatch.setattr(consumer, "ROWS_MAX", 2)
    monkeypatch.setattr("console.pages.watch.context.ROWS_MAX", 2)
    written = [await sync_to_async(store.put)(prefix, b"%d" % number) for number in range(3)]
    watch = await WatchClient(await viewer(server), prefix, author=author).open(written[0])
    await watch.until(lambda w: "3 new events" in words("<main>" + w.text))
    assert watch.revisions == written[::-1][:shown]
    assert ("dropped" in states(watch.text)) == bool(shown)
    await watch.close()


async def test_partly_dropped_revision_is_marked(server, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(consumer, "ROWS_MAX", 2)
    revision = await sync_to_async(store.put_all)({prefix + b"%d" % n: b"" for n in range(3)})
    watch = await WatchClient(await viewer(server), prefix).open(revision)
    await watch.until(lambda w: w.revisions)
    assert texts(watch.text, ".change-title")[0].startswith("At least 2 keys")
    [link] = select(watch.text, "#watch-dropped a")
    assert link["href"].endswith(f"?prefix={show(prefix)}&since={revision}&until={revision}")
    await watch.close()


async def test_paused_watch_buffers_events(server, store, prefix) -> None:
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start, pause=True)
    written = [await sync_to_async(store.put)(prefix, b"%d" % number) for number in range(15)]
    await watch.until(lambda w: "Paused: 15 waiting" in words("<main>" + w.text))
    assert watch.revisions == []
    await watch.send({"pause": False})
    await watch.until(lambda w: w.revisions)
    assert watch.revisions == written[::-1]
    await watch.close()


async def test_slow_browser_receives_one_frame_at_a_time(
    server, store, prefix, monkeypatch
) -> None:
    """No frame is sent before the ack. The next has the newest events and announces the rest."""
    monkeypatch.setattr(consumer, "ROWS_MAX", 10)
    feeds: list[Feed] = []
    original_feed = Reader.feed

    def record_feed(*args, **more):
        feeds.append(original_feed(*args, **more))
        return feeds[0]

    monkeypatch.setattr(Reader, "feed", record_feed)
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start)
    await watch._socket.receive_from(timeout=SECONDS_MAX)
    written = [await sync_to_async(store.put)(prefix, b"%d" % number) for number in range(50)]
    arrived = sync_to_async(wait_until)
    await arrived(lambda: feeds[0].arrived == 50, SECONDS_MAX, "all of them have come in")
    assert await watch._socket.receive_nothing(timeout=0.5)
    await watch.send({"ack": 1})
    await watch.until(lambda w: written[-1] in w.revisions)
    assert len(watch.revisions) < 50
    assert "dropped" in states(watch.text)
    await watch.close()


@pytest.mark.parametrize(
    "message",
    ["x", "[]", "null", '{"page": 5}', '{"page": "x"}', '{"page": "[]"}', "[" * 300, "x" * 200_000],
)
async def test_invalid_messages_of_a_browser_are_ignored(server, store, prefix, message) -> None:
    session, start = await viewer(server), await start_of(store)
    watch = WatchClient(session, prefix)
    await watch._socket.connect(timeout=SECONDS_MAX)
    await watch._socket.send_to(message)
    page = Position((Cursor(prefix_range(prefix), start),))
    await watch.send({"page": pack(page)})
    written = await sync_to_async(store.put)(prefix, b"v")
    await watch.until(lambda w: w.revisions == [written])
    await watch.close()


async def test_invalid_range_closes_the_socket_with_a_dedicated_code(server: ServerProcess) -> None:
    session = await viewer(server)
    assert await closed_with(socket(session, "/ws/c/one/watch?key=b&end=a")) == 4400


async def test_console_closes_a_new_watch_socket_when_too_many_ranges_are_watched(
    server, monkeypatch
) -> None:
    session = await viewer(server)
    monkeypatch.setattr(consumer, "RANGES_OPEN_MAX", 0)
    assert await closed_with(socket(session, "/ws/c/one/watch")) == 4513


def test_websocket_close_codes_are_in_the_application_range() -> None:
    """The WebSocket library refuses 1001 to 2999: the socket would stay open and silent."""
    named = {**vars(live), **vars(consumer)}
    codes = [code for name, code in named.items() if name.startswith("CLOSE_")]
    assert len(codes) > 5
    assert all(4000 <= code <= 4999 for code in codes)


async def test_accounts_have_separate_watch_limits(server, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(consumer, "HELLO_SECONDS", 3600)
    session, start = await viewer(server), await start_of(store)
    other = await sync_to_async(
        lambda: session_of(make_account("vic", Cluster.objects.get(), Role.VIEWER))
    )()
    address = "/ws/c/one/watch?" + "&".join(f"prefix={number}" for number in range(8))
    full = [socket(session, address) for _ in range(consumer.RANGES_OPEN_MAX_ACCOUNT // 8)]
    for connection in full:
        await connection.connect(timeout=SECONDS_MAX)
    # A socket is accepted before its ranges are counted.
    counted = consumer.WatchConsumer.ranges_open.total
    await asyncio.to_thread(
        wait_until, lambda: counted() == consumer.RANGES_OPEN_MAX_ACCOUNT, SECONDS_MAX, "all count"
    )
    assert await closed_with(socket(session, "/ws/c/one/watch")) == 4529
    watch = await WatchClient(other, prefix).open(start)
    await watch.until(lambda w: 'data-live="on"' in w.text)
    for connection in [watch, *full]:
        await (connection.close() if connection is watch else connection.disconnect())


@pytest.mark.also_on_etcd
async def test_closing_the_socket_ends_the_watch(server: ServerProcess, store, prefix) -> None:
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start)
    await watch.until(lambda w: 'data-live="on"' in w.text)
    assert consumer.WatchConsumer.ranges_open.total() == 1
    await watch.close()
    assert consumer.WatchConsumer.ranges_open.total() == 0


@pytest.mark.parametrize("origin", ["https://evil.example", "null", ""])
async def test_request_from_a_foreign_origin_cannot_watch(
    server: ServerProcess, origin: str
) -> None:
    session = await viewer(server)
    assert await closed_with(socket(session, "/ws/c/one/watch", origin=origin)) == 4403
    assert await closed_with(socket(None, "/ws/c/one/watch")) == 4401


@pytest.mark.parametrize(
    "loss", ["signed out", "role taken", "connection changed", "other etcd user"]
)
async def test_revoked_role_ends_the_watch(
    server: ServerProcess, prefix, store, monkeypatch, loss: str
) -> None:
    monkeypatch.setattr(live, "RECHECK_SECONDS", 0.05)
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start)
    await watch.until(lambda w: 'data-live="on"' in w.text)

    @sync_to_async
    def revoke_access() -> None:
        if loss == "signed out":
            import_module(settings.SESSION_ENGINE).SessionStore(session).delete()
        elif loss == "role taken":
            Account.objects.get(username="vera").grants.all().delete()
        elif loss == "other etcd user":
            monkeypatch.setattr(Cluster, "credentials", PersonalCredentials("other", "secret"))
        else:
            Cluster.objects.get().save()  # changes the connection's `changed_at`

    await revoke_access()
    code = {"signed out": 4401, "role taken": 4403}.get(loss, 4512)
    assert await watch.closed_with() == code
    await watch.close()
    assert consumer.WatchConsumer.ranges_open.total() == 0


async def test_disabled_account_gets_no_later_change(server, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(live, "RECHECK_SECONDS", 3600)
    watch = await WatchClient(await viewer(server), prefix).open(await start_of(store))
    await watch.until(lambda w: 'data-live="on"' in w.text)
    await Account.objects.filter(username="vera").aupdate(is_active=False)
    await sync_to_async(store.put)(prefix + b"afterwards", b"v")
    assert await watch.closed_with() == live.CLOSE_SIGN_IN
    assert "afterwards" not in watch.text
    await watch.close()


async def test_failed_permission_check_stops_no_watch(server, store, prefix, monkeypatch) -> None:
    checks = []

    def time_out(reader: Reader, keys: KeyRange) -> None:
        checks.append(keys)
        raise Unreachable("UNAVAILABLE", "no member responds", "")

    monkeypatch.setattr(consumer, "PERMISSION_CHECK_SECONDS", 0.05)
    monkeypatch.setattr(Reader, "check_readable", time_out)
    watch = await WatchClient(await viewer(server), prefix).open(await start_of(store))
    await sync_to_async(wait_until, thread_sensitive=False)(
        lambda: len(checks) > 1, SECONDS_MAX, "the permission is checked twice"
    )
    written = await sync_to_async(store.put)(prefix + b"a", b"v")
    await watch.until(lambda w: written in w.revisions)
    assert "stopped" not in watch.text
    await watch.close()


async def test_watch_frame_size_is_limited_for_large_keys_and_values(server, store, prefix) -> None:
    session, start = await viewer(server), await start_of(store)
    watch = await WatchClient(session, prefix).open(start)
    for number in range(4):
        await sync_to_async(store.put)(prefix + b"%d" % number + b"\xff" * 100_000, b"x" * 500_000)
    await watch.until(lambda w: len(w.revisions) == 4)
    assert len(watch.text) < 150_000
    assert texts(watch.text, "[data-fact=key-size]") == ["97.7 KiB"] * 4
    await watch.close()


# --- limits of the feed, without a server ---------------------------------------------------------


def event(revision: int, size: int = 1) -> kv_pb2.Event:
    value = kv_pb2.KeyValue(
        key=b"k", value=b"x" * size, mod_revision=revision, create_revision=1, version=2
    )
    return kv_pb2.Event(kv=value)


def feed_with(*events: kv_pb2.Event, **options) -> Feed:
    """Return a feed of one range that has received `events`."""
    client, starts = Client(), [(KeyRange(b"k", b"l"), 1)]
    feed = feed_of(client, starts, puts=True, deletes=True, **{"kept_max": 10, **options})
    [part] = feed.parts
    for first in range(0, len(events), 100):
        deliver(part, *events[first : first + 100])
    return feed


def deliver(part: Part, *events: kv_pb2.Event) -> None:
    part.follow.next_revision = events[-1].kv.mod_revision + 1
    part.note(Events(list(events)))


def test_event_buffer_keeps_the_newest_events_and_counts_the_dropped_ones() -> None:
    feed = feed_with(*(event(revision) for revision in range(2, 10_002)))
    assert feed.waiting == 10_000
    batch = feed.take()
    assert [kept.revision for kept in batch.events] == list(range(9_992, 10_002))
    assert batch.left_out == EventCounts(puts=9_990, first=2, last=9_991)
    assert batch.total.events == 10_000
    assert batch.reached == ((KeyRange(b"k", b"l"), 10_002),)
    assert not feed.take().has_rows


def test_event_buffer_is_limited_in_bytes(monkeypatch) -> None:
    monkeypatch.setattr("console.cluster_api.feed.KEPT_BYTES_MAX", 2000)
    batch = feed_with(*(event(revision, 400) for revision in range(2, 7))).take()
    assert [kept.revision for kept in batch.events] == [5, 6]
    assert batch.left_out.events == 3


def test_event_buffer_returns_a_late_event_in_the_next_batch() -> None:
    """An event that arrives after `take()` belongs to the next batch, so none is lost or
    repeated."""
    feed = feed_with(event(2))
    first = feed.take()
    deliver(feed.parts[0], event(3))
    assert first.reached[0][1] == 3
    assert [kept.revision for kept in feed.take().events] == [3]


def test_event_buffer_drops_filtered_events() -> None:
    feed = feed_with(event(2), event(3), wants=lambda key: False)
    assert feed.take().total.events == 0
    assert feed.filtered_out == 2
