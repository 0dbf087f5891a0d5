"""The watch page in a real browser: live events, pausing, high event rates and reconnects."""

from __future__ import annotations

import re
import threading
from concurrent.futures import ThreadPoolExecutor

from playwright.sync_api import Browser, WebSocketRoute, expect

from kvserver.proto import rpc_pb2
from tests.console.support import shapes
from tests.console.support.browser import Visit, expect_state, visit
from tests.console.support.serving import ServeProcess
from tests.console.support.store import CALL_SECONDS_MAX, Store

CHIP = "#watch-chips"
ROWS = "#watch-rows > li"
RANGES = ".range .mono"


def flood(store: Store, keys: int, rounds: int) -> None:
    """Send `rounds` transactions of `keys` puts each, as fast as possible."""
    ops = [
        rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"/flood/%d" % n, value=b"v"))
        for n in range(keys)
    ]
    for _ in range(rounds):
        store.client.write(lambda s: s.kv.Txn, rpc_pb2.TxnRequest(success=ops), CALL_SECONDS_MAX)


class Flood:
    """A context manager that writes continuously until it exits, and at least 40,000 events."""

    EVENTS_MIN = 40_000

    def __init__(self, store: Store) -> None:
        self.events = 0
        self._store = store
        self._is_seen = threading.Event()
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="flood")

    def __enter__(self) -> Flood:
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


def test_watch_events_appear(tab: Visit, served_store) -> None:
    tab.open("/c/local/keys")
    page = tab.page
    tab.chord("g", "w")
    expect(page).to_have_url(re.compile("/watch$"))
    tab.press("/")
    page.keyboard.type("/live/")
    page.keyboard.press("Enter")
    expect(page.locator(RANGES)).to_have_text(["/live/…"])
    expect(page.locator(CHIP)).to_have_text("live")
    served_store.put(b"/live/<u>one", b"old\n")
    served_store.put(b"/live/<u>one", b"new\n")
    expect(page.locator(f"{ROWS}:has-text('/live/')")).to_have_count(2)
    expect(page.locator(ROWS).first).to_contain_text("/live/<u>one")
    expect(page.locator(ROWS).first).to_contain_text("old → new")
    expect(page.get_by_role("link", name="Restore previous")).to_have_count(0)
    tab.assert_accessible()
    served_store.delete(b"/live/<u>one")
    expect(page.locator(f"{ROWS}:has-text('/live/')")).to_have_count(3)
    expect(page.locator("#watch-counts")).to_contain_text("1 deleted")


def test_one_click_hides_heartbeats(tab: Visit, served_store) -> None:
    tab.open("/c/local/watch?prefix=/pg/")
    page, rows = tab.page, tab.page.locator(ROWS)
    expect(page.locator(CHIP)).to_have_text("live")
    served_store.put(b"/pg/config", shapes.patroni_config(100))
    for beat in range(4):
        revision = served_store.put(b"/pg/members/pg1", shapes.patroni_member(beat))
        expect(rows.first).to_contain_text(f"rev {revision}")
    expect(rows).to_have_count(5)
    expect(rows.first.locator(".change-line > span")).to_have_text("xlog_location: 2 → 3")
    rows.first.get_by_role("link", name="Hide folder").click()
    expect(page).to_have_url(re.compile("hide_prefix="))
    expect(rows).to_have_count(1)
    served_store.put(b"/pg/members/pg1", shapes.patroni_member(9))
    served_store.put(b"/pg/config", shapes.patroni_config(200))
    expect(rows.locator("[data-fact=key]")).to_have_text(["/pg/config"] * 2)


def test_list_matches_the_ranges_after_adding_and_removing_one(tab: Visit, served_store) -> None:
    tab.open("/c/local/watch?prefix=/one/")
    page = tab.page
    expect(page.locator(CHIP)).to_have_text("live")
    served_store.put(b"/one/a", b"v")
    expect(page.locator(ROWS)).to_have_count(1)
    page.get_by_label("Add a prefix").fill("/two/")
    page.keyboard.press("Enter")
    expect(page.locator(RANGES)).to_have_text(["/one/…", "/two/…"])
    expect(page.locator(CHIP)).to_have_text("live")
    served_store.put(b"/two/a", b"v")
    served_store.put(b"/one/b", b"v")
    expect(page.locator(ROWS)).to_have_count(3)
    tab.assert_accessible()
    page.get_by_role("link", name="Stop watching /one/…").click()
    expect(page.locator(RANGES)).to_have_text(["/two/…"])
    expect(page.locator(CHIP)).to_have_text("live")
    served_store.put(b"/one/c", b"v")
    served_store.put(b"/two/b", b"v")
    expect(page.locator(f"{ROWS} [data-fact=key]")).to_have_text(["/two/b", "/two/a"])
    page.get_by_role("button", name="Clear").click()
    expect(page.locator(ROWS)).to_have_count(0)


def test_invalid_new_range_keeps_the_watch_running(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
    served_store: Store,
) -> None:
    with visit(chromium, served.base, storage_state=signed_in) as tab:
        tab.open("/c/local/watch?prefix=/slip/")
        expect(tab.page.locator(CHIP)).to_have_text("live")
        served_store.put(b"/slip/a", b"v")
        expect(tab.page.locator(ROWS)).to_have_count(1)
        tab.page.get_by_label("Add a prefix").fill("\\")
        tab.page.keyboard.press("Enter")
        expect(tab.page.locator("#prefix_error")).to_be_in_viewport()
        expect(tab.page.get_by_label("Add a prefix")).to_have_value("\\")
        tab.assert_accessible_in_all_layouts()
        expect(tab.page.locator(CHIP)).to_have_text("live")
        served_store.put(b"/slip/b", b"v")
        expect(tab.page.locator(ROWS)).to_have_count(2)
        assert [text for text in tab.errors if "400" not in text] == []


def test_watch_page_keeps_its_events_when_the_session_expires(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
    served_store: Store,
) -> None:
    with visit(chromium, served.base, storage_state=signed_in) as tab:
        tab.page.route_web_socket(re.compile("/watch"), lambda ws: sockets.append(ws))
        sockets: list[WebSocketRoute] = []
        tab.open("/c/local/watch?prefix=/app/")
        expect(tab.page.locator(CHIP)).to_have_text("connecting")
        shown = tab.page.locator(ROWS).count()
        sockets[0].close(code=4401)
        expect(tab.page.locator(f"{CHIP} [data-live=off]")).to_contain_text("sign in")
        assert tab.page.locator(ROWS).count() == shown > 0
        tab.assert_no_errors()


def test_watch_page_explains_when_the_account_has_too_many_open_watches(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
) -> None:
    narrow = {"width": 390, "height": 800}
    with visit(chromium, served.base, storage_state=signed_in, viewport=narrow) as tab:
        tab.page.route_web_socket(re.compile("/watch"), lambda ws: ws.close(code=4529))
        tab.open("/c/local/watch?prefix=/app/")
        expect(tab.page.locator(f"{CHIP} [data-live=poll]")).to_contain_text("close one")
        tab.assert_fits()
        tab.assert_no_errors()


def test_paused_watch_page_buffers_new_events(tab: Visit, served_store) -> None:
    tab.open("/c/local/watch?prefix=/paused/")
    page = tab.page
    expect(page.locator(CHIP)).to_have_text("live")
    tab.press("p")
    expect(page.locator("#watch-counts")).to_contain_text("Paused: 0 waiting")
    served_store.put(b"/paused/a", b"v")
    served_store.put(b"/paused/b", b"v")
    expect(page.locator("#watch-counts")).to_contain_text("Paused: 2 waiting")
    expect(page.locator(ROWS)).to_have_count(0)
    tab.assert_accessible()
    page.get_by_role("button", name="Resume").click()
    expect(page.locator(ROWS)).to_have_count(2)


def test_filter_keeps_the_pause_and_every_event(tab: Visit, served_store) -> None:
    tab.open("/c/local/watch?prefix=/kept/")
    page = tab.page
    expect(page.locator(CHIP)).to_have_text("live")
    page.get_by_role("button", name="Pause").click()
    for number in range(50):
        served_store.put_all({b"/kept/even/%d" % number: b"v"})
        served_store.put_all({b"/kept/odd/%d" % number: b"v"})
    page.get_by_label("Key contains").fill("odd")
    page.keyboard.press("Enter")
    expect(page.locator(ROWS)).to_have_count(50)
    page.get_by_role("link", name="Hide key").first.click()
    expect(page.locator(ROWS)).to_have_count(49)
    served_store.put(b"/kept/odd/late", b"v")
    expect(page.locator("#watch-counts")).to_contain_text("Paused: 1 waiting")
    page.get_by_role("button", name="Resume").click()
    expect(page.locator(ROWS)).to_have_count(50)
    page.go_back()
    page.go_back()
    expect(page.locator(ROWS)).to_have_count(101)
    expect(page.get_by_role("button", name="Resume")).to_be_visible()


def test_opening_a_change_keeps_the_list_and_the_pause(tab: Visit, served_store) -> None:
    page = tab.page
    revision = served_store.put(b"/opened/a", b"v")
    tab.open("/c/local/watch?prefix=/opened/")
    page.get_by_role("button", name="Pause").click()
    with page.context.expect_page() as details:
        page.get_by_role("link", name="/opened/a").click()
    expect(details.value.locator("h1")).to_have_text(f"Revision {revision}")
    expect(page.get_by_role("button", name="Resume")).to_be_visible()
    expect(page.locator(ROWS)).to_have_count(1)
    expect(page.get_by_role("link", name="Restore previous")).to_have_count(0)


def test_page_stays_responsive_with_very_many_events(
    tab: Visit,
    served_store: Store,
    served: ServeProcess,
) -> None:
    """Sends at least 40,000 events, typically more than 10,000 per second."""
    tab.open("/c/local/watch?prefix=/flood/")
    page = tab.page
    expect(page.locator(CHIP)).to_have_text("live")
    before = served.console_rss_bytes()
    count = page.locator("#watch-counts b").first
    with Flood(served_store) as load:
        for _ in range(3):  # the page keeps updating during the flood
            expect(count).not_to_have_text(count.inner_text())
    served_store.put(b"/flood/last", b"v")
    expect(count).to_have_text(str(load.events + 1))
    expect(page.locator(f"{ROWS}:has-text('/flood/last')")).to_have_count(1)
    assert page.locator(ROWS).count() <= 300
    expect(page.locator("[data-state=dropped]")).to_be_in_viewport()
    assert served.console_rss_bytes() - before < 48 * 1024 * 1024


def test_reconnected_socket_shows_missed_events(tab: Visit, served_store) -> None:
    sockets: list[WebSocketRoute] = []

    def forward(ws: WebSocketRoute) -> None:
        sockets.append(ws)
        ws.connect_to_server()

    page = tab.page
    page.route_web_socket(re.compile("/watch"), forward)
    tab.open("/c/local/watch?prefix=/broken/")
    served_store.put(b"/broken/1", b"v")
    expect(page.locator(ROWS)).to_have_count(1)
    sockets[0].close(code=1012)
    expect(page.locator(CHIP)).to_contain_text(re.compile("resuming from|connecting|live"))
    served_store.put(b"/broken/2", b"v")
    expect(page.locator(ROWS)).to_have_count(2)
    assert len(sockets) > 1
    expect(page.locator(CHIP)).to_have_text("live")


def test_silent_socket_is_reported_and_replaced(tab: Visit, served_store) -> None:
    servers: list[WebSocketRoute] = []
    sockets: list[WebSocketRoute] = []
    page = tab.page

    def forward(ws: WebSocketRoute) -> None:
        sockets.append(ws)
        if len(sockets) != 2:  # the second socket gets no response
            servers.append(ws.connect_to_server())

    page.route_web_socket(re.compile("/watch"), forward)
    page.clock.install()
    tab.open("/c/local/watch?prefix=/silent/")
    served_store.put(b"/silent/1", b"v")
    expect(page.locator(ROWS)).to_have_count(1)
    page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 600)  # like a suspended tab
    expect(page.locator(CHIP)).to_have_text("live")
    servers[0].on_message(lambda message: None)
    served_store.put(b"/silent/2", b"v")
    page.clock.run_for(21_000)
    expect(page.locator("#stalled")).to_contain_text("Not updating since")
    page.clock.run_for(1000)
    expect(page.locator(CHIP)).to_have_text("connecting")
    page.clock.run_for(21_000)
    page.clock.resume()
    expect(page.locator(CHIP)).to_have_text("live")
    expect(page.locator(ROWS)).to_have_count(2)
    expect(page.locator("#stalled")).to_be_empty()
    assert len(sockets) == 3


def test_watch_page_shows_the_newest_events_without_scripts(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
    served_store: Store,
) -> None:
    served_store.put(b"/plain/a", b"v")
    with visit(chromium, served.base, storage_state=signed_in, java_script_enabled=False) as tab:
        tab.open("/c/local/watch?prefix=/plain/")
        expect(tab.page.locator(ROWS)).to_have_count(1)
        expect(tab.page.get_by_role("button", name="Pause")).to_be_hidden()
        served_store.put(b"/plain/b", b"v")
        tab.page.get_by_role("link", name="Reload").click()
        expect(tab.page.locator(ROWS)).to_have_count(2)
        tab.assert_no_errors()


def test_new_secrets_are_masked_until_revealed_and_that_is_audited(tab: Visit, served_store):
    page = tab.page
    tab.open("/c/local/watch?prefix=/hidden/")
    expect(page.locator(CHIP)).to_contain_text("live")
    served_store.put(b"/hidden/password", b"hunter2")
    expect_state(page, "secrets-masked")
    expect(page.locator(ROWS)).not_to_contain_text("hunter2")
    page.get_by_role("link", name="Reveal").click()
    expect_state(page, "secrets-revealed")
    served_store.put(b"/hidden/token", b"hunter3 ")
    expect(page.locator(ROWS).first).to_contain_text("hunter3")
    expect(page.locator(".what-changed .trailing")).to_have_count(1)
    tab.open("/audit?q=/hidden/")
    expect(page.locator(".audit")).to_contain_text("/ws/c/local/watch")
