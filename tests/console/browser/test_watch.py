"""A live watch in a real browser: events as they come, a pause, a flood, a broken socket."""

from __future__ import annotations

import re
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import Browser, WebSocketRoute, expect

from kvserver.proto import rpc_pb2
from tests.console.support.browser import Visit, expect_state, visit
from tests.console.support.serving import ServeProcess
from tests.console.support.store import CALL_SECONDS_MAX, Store

pytestmark = pytest.mark.processes

CHIP = "#watch-chips"
ROWS = "#watch-rows > li"
RANGES = ".range .mono"


def flood(store: Store, keys: int, rounds: int) -> None:
    """`keys` puts a txn, as fast as they go."""
    ops = [
        rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"/flood/%d" % n, value=b"v"))
        for n in range(keys)
    ]
    for _ in range(rounds):
        store.client.write(lambda s: s.kv.Txn, rpc_pb2.TxnRequest(success=ops), CALL_SECONDS_MAX)


class Flooding:
    """A flood for the length of a `with`, and until there were 40 000 events at least."""

    EVENTS_MIN = 40_000

    def __init__(self, store: Store) -> None:
        self.events = 0
        self._store = store
        self._is_seen = threading.Event()
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="flood")

    def __enter__(self) -> Flooding:
        self._running = self._pool.submit(self._run)
        return self

    def __exit__(self, *failure: object) -> None:
        self._is_seen.set()
        self._running.result()
        self._pool.shutdown()

    def _run(self) -> None:
        while self.events < self.EVENTS_MIN or not self._is_seen.is_set():
            flood(self._store, keys=100, rounds=10)
            self.events += 1000


def test_events_appear_and_open_by_keyboard(at: Visit, served_store) -> None:
    at.open("/c/local/keys")
    page = at.page
    at.chord("g", "w")
    expect(page).to_have_url(re.compile("/watch$"))
    at.press("/")
    page.keyboard.type("/live/")
    page.keyboard.press("Enter")
    expect(page.locator(RANGES)).to_have_text(["/live/…"])
    expect(page.locator(CHIP)).to_have_text("live")
    served_store.put(b"/live/<u>one", b"old\n")
    served_store.put(b"/live/<u>one", b"new\n")
    expect(page.locator(f"{ROWS}:has-text('/live/')")).to_have_count(2)
    expect(page.locator(ROWS).first).to_contain_text("/live/<u>one")
    page.locator(f"{ROWS} summary").first.focus()
    page.keyboard.press("Enter")
    expect(page.locator(".diff .add").first).to_have_text("+new")
    at.assert_accessible()
    served_store.delete(b"/live/<u>one")
    expect(page.locator(f"{ROWS}:has-text('/live/')")).to_have_count(3)
    expect(page.locator(".diff .add").first).to_be_visible()
    expect(page.locator("#watch-counts")).to_contain_text("1 deleted")
    with page.expect_download() as download:
        page.get_by_role("link", name="Export as NDJSON").click()
    assert len(download.value.path().read_text().splitlines()) == 3


def test_adding_and_removing_ranges_keeps_the_list(at: Visit, served_store) -> None:
    at.open("/c/local/watch?prefix=/one/")
    page = at.page
    expect(page.locator(CHIP)).to_have_text("live")
    first = served_store.put(b"/one/a", b"v")
    expect(page.locator(ROWS)).to_have_count(1)
    page.get_by_label("Add a prefix").fill("/two/")
    page.keyboard.press("Enter")
    expect(page.locator(RANGES)).to_have_text(["/one/…", "/two/…"])
    expect(page.locator(CHIP)).to_have_text("live")
    served_store.put(b"/two/a", b"v")
    last = served_store.put(b"/one/b", b"v")
    expect(page.locator(ROWS)).to_have_count(3)
    at.assert_accessible()
    page.get_by_role("link", name="Stop watching /one/…").click()
    expect(page.locator(RANGES)).to_have_text(["/two/…"])
    expect(page.locator(CHIP)).to_have_text("live")
    served_store.put(b"/one/c", b"v")
    served_store.put(b"/two/b", b"v")
    expect(page.locator(ROWS)).to_have_count(4)
    expect(page.locator(ROWS).first).to_contain_text("/two/b")
    expect(page.locator("#watch-counts")).to_contain_text("4 events")
    assert first < last
    page.get_by_role("button", name="Clear").click()
    expect(page.locator(ROWS)).to_have_count(0)


def test_invalid_new_range_keeps_the_watch_running(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
    served_store: Store,
) -> None:
    with visit(chromium, served.base, storage_state=signed_in) as one:
        one.open("/c/local/watch?prefix=/slip/")
        expect(one.page.locator(CHIP)).to_have_text("live")
        served_store.put(b"/slip/a", b"v")
        expect(one.page.locator(ROWS)).to_have_count(1)
        one.page.get_by_label("Add a prefix").fill("\\")
        one.page.keyboard.press("Enter")
        expect_state(one.page, "partly-invalid")
        expect(one.page.get_by_label("Add a prefix")).to_have_value("\\")
        one.assert_accessible_in_all_layouts()
        expect(one.page.locator(CHIP)).to_have_text("live")
        served_store.put(b"/slip/b", b"v")
        expect(one.page.locator(ROWS)).to_have_count(2)
        assert [text for text in one.errors if "400" not in text] == []


def test_expired_session_keeps_the_shown_events(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
    served_store: Store,
) -> None:
    with visit(chromium, served.base, storage_state=signed_in) as one:
        one.page.route_web_socket(re.compile("/watch"), lambda ws: sockets.append(ws))
        sockets: list[WebSocketRoute] = []
        one.open("/c/local/watch?prefix=/app/")
        expect(one.page.locator(CHIP)).to_have_text("connecting")
        shown = one.page.locator(ROWS).count()
        sockets[0].close(code=4401)
        expect(one.page.locator(f"{CHIP} [data-live=off]")).to_contain_text("sign in")
        assert one.page.locator(ROWS).count() == shown > 0
        one.assert_no_errors()


def test_watch_beyond_the_account_limit_says_why(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
) -> None:
    narrow = {"width": 390, "height": 800}
    with visit(chromium, served.base, storage_state=signed_in, viewport=narrow) as one:
        one.page.route_web_socket(re.compile("/watch"), lambda ws: ws.close(code=4529))
        one.open("/c/local/watch?prefix=/app/")
        expect(one.page.locator(f"{CHIP} [data-live=poll]")).to_contain_text("close one")
        one.assert_fits()
        one.assert_no_errors()


def test_paused_view_keeps_new_events_in_a_buffer(at: Visit, served_store) -> None:
    at.open("/c/local/watch?prefix=/paused/")
    page = at.page
    expect(page.locator(CHIP)).to_have_text("live")
    at.press("p")
    expect(page.locator("#watch-counts")).to_contain_text("paused: 0 waiting")
    served_store.put(b"/paused/a", b"v")
    served_store.put(b"/paused/b", b"v")
    expect(page.locator("#watch-counts")).to_contain_text("paused: 2 waiting")
    expect(page.locator(ROWS)).to_have_count(0)
    at.assert_accessible()
    page.get_by_role("button", name="Go on").click()
    expect(page.locator(ROWS)).to_have_count(2)


def test_page_stays_responsive_with_very_many_events(
    at: Visit,
    served_store: Store,
    served: ServeProcess,
) -> None:
    """40 000 events and more as fast as they go: 10 000 a second and more on a usual machine."""
    at.open("/c/local/watch?prefix=/flood/")
    page = at.page
    expect(page.locator(CHIP)).to_have_text("live")
    before = served.console_rss_bytes()
    count = page.locator("#watch-counts b").first
    with Flooding(served_store) as flooding:
        for _ in range(3):  # the page does not stand still while it lasts
            expect(count).not_to_have_text(count.inner_text())
    served_store.put(b"/flood/last", b"v")
    expect(count).to_have_text(str(flooding.events + 1))
    expect(page.locator(f"{ROWS}:has-text('/flood/last')")).to_have_count(1)
    assert page.locator(ROWS).count() <= 300
    expect(page.locator("[data-state=too-fast]").first).to_be_attached()
    assert served.console_rss_bytes() - before < 48 * 1024 * 1024


def test_reconnected_socket_shows_missed_events(at: Visit, served_store) -> None:
    sockets: list[WebSocketRoute] = []

    def through(ws: WebSocketRoute) -> None:
        sockets.append(ws)
        ws.connect_to_server()

    page = at.page
    page.route_web_socket(re.compile("/watch"), through)
    at.open("/c/local/watch?prefix=/broken/")
    served_store.put(b"/broken/1", b"v")
    expect(page.locator(ROWS)).to_have_count(1)
    sockets[0].close(code=1012)
    expect(page.locator(CHIP)).to_contain_text(re.compile("resuming from|connecting|live"))
    served_store.put(b"/broken/2", b"v")
    expect(page.locator(ROWS)).to_have_count(2)
    assert len(sockets) > 1
    expect(page.locator(CHIP)).to_have_text("live")


def test_without_scripts_it_is_a_page_of_the_newest_events(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
    served_store: Store,
) -> None:
    served_store.put(b"/plain/a", b"v")
    with visit(chromium, served.base, storage_state=signed_in, java_script_enabled=False) as one:
        one.open("/c/local/watch?prefix=/plain/")
        expect(one.page.locator(ROWS)).to_have_count(1)
        expect(one.page.get_by_role("button", name="Pause")).to_be_hidden()
        served_store.put(b"/plain/b", b"v")
        one.page.get_by_role("link", name="Look again").click()
        expect(one.page.locator(ROWS)).to_have_count(2)
        one.assert_no_errors()
