"""Maintenance of three members in a real browser: compaction, alarms, comparison of members, sizes,
snapshots, and defragmentation of all members under load."""

from __future__ import annotations

import hashlib
import re
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from console.domain.maintenance.plan import revision_text
from console.domain.maintenance.preflight import MEANINGS
from kvserver.admin.snapshot_files import backup_status
from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.proto import rpc_pb2
from tests.console.support.browser import Visit, expect_job, expect_state, expect_success
from tests.console.support.free_pages import fill_and_free, wait_until_free
from tests.console.support.leader import make_leader, wait_until_in_sync
from tests.console.support.serving import ServeProcess, console_for
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, wait_until

pytestmark = pytest.mark.system("console")

MAINTENANCE_URL = "/c/local/maintenance"


@pytest.fixture(scope="module")
def three(tmp_path_factory) -> Iterator[list[ServerProcess]]:
    with running_cluster(KEYDECK, tmp_path_factory.mktemp("maintenance"), size=3) as servers:
        wait_until_in_sync(servers)
        yield servers


@pytest.fixture(scope="module")
def served(three: list[ServerProcess], tmp_path_factory) -> Iterator[ServeProcess]:
    with console_for(three, tmp_path_factory.mktemp("kept")) as console:
        yield console


@pytest.fixture(scope="module")
def store(three: list[ServerProcess]) -> Iterator[Store]:
    client = Client(ClientConfig(tuple(server.client_endpoint for server in three)))
    yield Store(client)
    client.close()


class BackgroundWriter:
    """A client that writes continuously to any available member."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.written = 0
        self.failures: list[CallFailed] = []

    def __enter__(self) -> BackgroundWriter:
        self._thread.start()
        return self

    def __exit__(self, *failure: object) -> None:
        self._stop.set()
        self._thread.join(20)

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                self._store.put(b"/load/%d" % (self.written % 50), b"x" * 500)
                self.written += 1
            except CallFailed as error:
                self.failures.append(error)


def test_writes_succeed_while_all_members_are_defragmented(tab: Visit, store, three) -> None:
    fill_and_free(store)
    wait_until_free(store.client, three)
    page = tab.page
    with BackgroundWriter(store) as writer:

        def is_planned() -> bool:  # a member that responds late is left out
            tab.open(f"{MAINTENANCE_URL}/free-space?defragment=on")
            return page.locator("h1").inner_text() == "Defragment 3 members?"

        wait_until(is_planned, 120, "all members are in the plan")
        before = writer.written
        page.get_by_role("button", name="Defragment 3 members").click()
        expect(page).to_have_url(re.compile(r"/maintenance/jobs/\d+$"))
        # Wait for the end of the job; the test checks the result.
        ended = page.locator("#job .sentence .chip", has_not_text="running")
        expect(ended).to_be_visible(timeout=180_000)
    expect(page.locator('#job [data-label="State"]')).to_have_text(["Done"] * 3)
    assert writer.failures == []
    assert writer.written > before
    tab.open("/audit")
    expect(page.locator("main")).not_to_contain_text("move leader")


def test_compaction_uses_the_revision_that_was_typed(tab: Visit, store) -> None:
    store.put(b"/compact/gone", b"x" * 3000)
    for i in range(8):
        store.put(b"/compact/hot", b"%d" % i * 500)
    revision = store.delete(b"/compact/gone")
    page = tab.page
    tab.open(MAINTENANCE_URL)
    page.get_by_role("checkbox", name="Defragment").uncheck()
    page.get_by_label("Keep the history from").fill(str(revision))
    expect(page.locator("#outcome a")).to_have_text(f"Compact at {revision_text(revision)}…")
    tab.assert_accessible_in_all_layouts()
    page.locator("#outcome a").click()
    deleted_url = page.get_by_role("link", name="Keys deleted until then").get_attribute("href")
    assert "/compact/gone" in page.request.get(f"{tab.base}{deleted_url}").text()
    expect(page.get_by_role("link", name="Cancel")).to_be_focused()
    page.keyboard.press("Shift+Tab")
    page.keyboard.press("Enter")
    expect_job(page)
    expect(page.locator("#job")).to_contain_text(f"before revision {revision_text(revision)}")


def disarm(store: Store) -> None:
    """Clear the NOSPACE alarm, so that later tests can write even if this one fails."""
    request = rpc_pb2.AlarmRequest(action=2, memberID=77, alarm=rpc_pb2.NOSPACE)
    store.client.write(lambda s: s.maintenance.Alarm, request, CALL_SECONDS_MAX)


def test_alarm_is_explained_and_disarmed_with_the_mouse(tab: Visit, store, request) -> None:
    raised = rpc_pb2.AlarmRequest(action=1, memberID=77, alarm=rpc_pb2.NOSPACE)
    store.client.write(lambda s: s.maintenance.Alarm, raised, CALL_SECONDS_MAX)
    request.addfinalizer(lambda: disarm(store))
    page = tab.page
    tab.open(MAINTENANCE_URL)
    expect(page.locator(".alarms")).to_contain_text(MEANINGS["NOSPACE"])
    tab.assert_accessible_in_all_layouts()
    page.get_by_role("link", name="Disarm NOSPACE on 4d").click()
    expect(page.get_by_role("region", name="Checks")).to_contain_text("GiB")
    expect(page.get_by_role("link", name="Cancel")).to_be_focused()
    tab.assert_accessible_in_all_layouts()
    page.get_by_role("button", name="Disarm NOSPACE").click()
    expect_success(page, "NOSPACE")
    expect(page.locator(".alarms")).to_have_count(0)


def test_comparison_page_reads_a_key_from_every_member(tab: Visit, store, three) -> None:
    store.put(b"/compared/key", b"<script>alert(1)</script>")
    page = tab.page
    make_leader(three, three[0])  # the killed member must not be the leader
    tab.open(MAINTENANCE_URL)
    page.get_by_role("link", name="Compare hashes").click()
    page.get_by_role("link", name="Compare a key across members").click()
    page.get_by_role("searchbox", name="Key").fill("/compared/key")
    page.keyboard.press("Enter")
    tab.reload_until(".sentence", "ok")
    expect(page.locator("#readings tbody tr")).to_have_count(9)
    three[2].kill()
    try:
        page.get_by_role("button", name="Read from every member").click()
        expect(page.locator(".sentence[data-state=warn]")).to_contain_text("m2")
        tab.open(f"{MAINTENANCE_URL}/hashes?start=1")
        tab.reload_until(".sentence", "warn")
        expect(page.locator("td .danger-text")).to_have_count(1)
    finally:
        three[2].spawn()
        wait_until_in_sync(three)


def test_size_analysis_shows_why_a_database_is_large(tab: Visit, store) -> None:
    for i in range(150):
        store.put(b"/big/hot/key", b"%d" % (i % 10) * 2000)
    page = tab.page
    tab.open(MAINTENANCE_URL)
    page.get_by_role("link", name="Storage by prefix").click()
    page.get_by_role("button", name="Scan the keyspace").click()
    expect_job(page)
    tab.assert_accessible_in_all_layouts()
    page.get_by_role("link", name="Storage by prefix").click()
    expect(page.locator("#prefixes")).to_contain_text("/big/hot/")
    expect(page.locator(".findings")).to_contain_text("is rewritten often")
    tab.assert_accessible_in_all_layouts()
    page.get_by_role("navigation", name="Prefix depth").get_by_role("link", name="1").click()
    expect(page.locator("#prefixes")).not_to_contain_text("/big/hot/")
    page.get_by_role("link", name="Free up space…").first.click()
    expect(page.locator("h1")).to_have_text("Maintenance")
    newest = store.put(b"/big/hot/key", b"newer than the page")
    page.get_by_role("link", name="current values only").click()
    expect(page.locator("#outcome a")).to_contain_text(f"Compact at {revision_text(newest)}")


def save_a_snapshot(tab: Visit) -> None:
    page = tab.page
    tab.open(MAINTENANCE_URL)
    page.get_by_role("link", name="Backups").click()
    page.get_by_role("button", name="Save a snapshot now").click()
    expect_job(page)
    page.get_by_role("link", name="Back to Backups").click()


def test_downloads_of_stored_and_of_fresh_snapshots_have_a_valid_digest(
    tab: Visit, store, three, tmp_path: Path
) -> None:
    revision = store.put(b"/snapshot/key", b"x" * 1000)
    wait_until_in_sync(three)
    page = tab.page
    save_a_snapshot(tab)
    expect(page.locator("#saved")).to_contain_text("Verified")
    for number, name in enumerate(("Download a snapshot", "Download the snapshot of")):
        with page.expect_download() as started:
            page.get_by_role("button", name=re.compile(f"^{name}")).first.click()
        path = tmp_path / f"{number}.db"
        started.value.save_as(path)
        assert started.value.suggested_filename.startswith("local-")
        data = path.read_bytes()
        assert hashlib.sha256(data[:-32]).digest() == data[-32:]
        assert backup_status(str(path)).revision >= revision


def test_key_is_restored_from_a_snapshot(tab: Visit, store, three) -> None:
    store.put(b"/snapshot/key", b"x" * 1000)
    wait_until_in_sync(three)
    page = tab.page
    save_a_snapshot(tab)
    store.delete(b"/snapshot/key")
    page.get_by_role("link", name="Browse the snapshot of").first.click()
    page.get_by_role("button", name="Open snapshot").click()
    expect_job(page)
    page.get_by_role("link", name="Browse", exact=True).click()
    page.get_by_role("searchbox", name="Prefix").fill("/snapshot/")
    page.keyboard.press("Enter")
    expect(page.locator("#kept tbody tr")).to_have_count(1)
    page.get_by_role("link", name="/snapshot/key").click()
    expect_state(page, "creates")
    page.get_by_role("button", name="Restore this value").click()
    expect(page.locator(".toasts")).to_contain_text("Restored /snapshot/key")
    assert store.get(b"/snapshot/key").value == b"x" * 1000


def test_snapshot_schedule_survives_a_console_restart(tab: Visit, served: ServeProcess) -> None:
    page = tab.page
    tab.open(f"{MAINTENANCE_URL}/snapshots")
    saved = page.locator("#saved tbody tr")
    before = saved.count()
    page.get_by_label("Take snapshots automatically").focus()
    page.keyboard.press("Space")
    every = page.get_by_label("Every")
    every.fill("1")
    page.get_by_label("Unit").select_option("minutes")
    every.press("Enter")
    expect_success(page, "every minute")
    page.goto("about:blank")  # the page updates itself, and would log failed requests
    served.stop()
    with served.database() as database:
        # A schedule that became due while the console was stopped.
        database.execute("UPDATE console_snapshotschedule SET next_at = '2026-01-01 00:00:00'")
        # And jobs of every kind were running when the console was killed.
        newest = "SELECT max(id) FROM console_job GROUP BY lane"
        [killed] = database.execute(f"SELECT count(*) FROM ({newest})").fetchone()
        silent = "state = 'running', heartbeat_at = '2026-01-01 00:00:00'"
        database.execute(f"UPDATE console_job SET {silent} WHERE id IN ({newest})")
    served.start()

    def are_interrupted() -> bool:
        tab.open(MAINTENANCE_URL)
        return page.locator("#jobs .chip", has_text="interrupted").count() == killed

    served.wait_until(are_interrupted)
    tab.open(f"{MAINTENANCE_URL}/snapshots")
    expect(page.get_by_label("Take snapshots automatically")).to_be_checked()

    def is_saved() -> bool:
        page.reload()
        row = saved.first.inner_text() if saved.count() > before else ""
        return "schedule" in row and "Verified" in row

    served.wait_until(is_saved)
