"""Operations tasks on a cluster of three members, using only the keyboard."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from console.domain.maintenance.plan import revision_text
from kvserver.admin.snapshot_files import backup_status
from kvserver.client import Client, ClientConfig
from kvserver.proto import rpc_pb2
from kvserver.testing.ports import free_port
from tests.console.support.browser import expect_job, expect_state, expect_success
from tests.console.support.keyboard import Keyboard, keyboard_visit
from tests.console.support.leader import SECONDS_MAX, wait_until_in_sync
from tests.console.support.serving import ServeProcess, console_for
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.support.members.clusters import join, running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, wait_until

pytestmark = pytest.mark.system("console")


PASSWORD = "typed by hand"


@pytest.fixture(scope="module")
def base(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("keyboard")


@pytest.fixture(scope="module")
def three(base: Path) -> Iterator[list[ServerProcess]]:
    with running_cluster(KEYDECK, base, size=3, flags=["--bcrypt-cost=4"]) as servers:
        wait_until_in_sync(servers)
        yield servers


@pytest.fixture(scope="module")
def served(three: list[ServerProcess], base: Path) -> Iterator[ServeProcess]:
    with console_for(three, base) as console:
        yield console


@pytest.fixture(scope="module")
def store(three: list[ServerProcess]) -> Iterator[Store]:
    client = Client(ClientConfig(tuple(server.client_endpoint for server in three)))
    yield Store(client)
    client.close()


HAS_FOCUS = "document.activeElement !== document.body"


class MainContentKeyboard(Keyboard):
    """A keyboard that looks for elements only in the main content, because the sidebar has links
    with the same names."""

    def to(self, role: Any, name: str, *, within: Locator | None = None, exact: bool = False):
        self.skip()
        super().to(role, name, within=within or self.page.get_by_role("main"), exact=exact)

    def enter(self, role: Any, name: str, *, stays: bool = False, **options: Any) -> None:
        """Focus an element and press Enter. Wait for the next page, unless `stays` is set."""
        self.to(role, name, **options)
        if stays:
            self.press("Enter")
        else:
            self.submit()

    def submit(self) -> None:
        with self.page.expect_navigation():
            self.press("Enter")

    def confirm_until_accepted(self, verb: str, *, reason: str = "") -> None:
        """Repeat `confirm` until the cluster accepts it: connections between members only count as
        healthy some seconds after they were established (spec/cluster.md §3.6). The page shows the
        reason and keeps the input."""
        for _ in range(REFUSALS_MAX):
            self.confirm(verb, reason=reason)
            if not self.page.get_by_role("button", name=verb).count():
                return
            expect(self.page.locator("#checks-error")).to_contain_text("etcdserver:")
            self.at.ignore_errors("422 ")
        raise AssertionError(f"{verb} is refused for ever")

    def skip(self) -> None:
        """Use the skip link to focus the main content, if nothing has the focus yet."""
        self.at.settle()
        if not self.page.evaluate(HAS_FOCUS):
            self.press("Tab", "Enter")
            expect(self.page.locator("#main")).to_be_focused()

    def labelled(self, label: str, text: str, *, exact: bool = False) -> None:
        """Fill a field by its label, for fields without an ARIA role such as passwords."""
        self.reach(self.page.get_by_label(label, exact=exact), label)
        self.press("Control+A")
        self.type(text)

    def reach(self, target: Locator, name: str) -> None:
        self.skip()
        self._tab_to(target, name)

    def tick(self, name: str) -> None:
        self.to("checkbox", name)
        self.press("Space")

    def confirm(self, verb: str, *, reason: str = "") -> None:
        """Confirm a plan page, after checking that Cancel has the initial focus."""
        expect(self.page.get_by_role("link", name="Cancel")).to_be_focused()
        if reason:
            self.field("Reason", reason)
        self.button(verb)


@pytest.fixture
def keys(chromium: Browser, served: ServeProcess, signed_in) -> Iterator[MainContentKeyboard]:
    with keyboard_visit(chromium, served.base, signed_in) as keyboard:
        yield MainContentKeyboard(keyboard.at)
        keyboard.at.assert_no_errors()


@pytest.fixture
def page(keys: MainContentKeyboard) -> Page:
    return keys.page


PAGE_SHORTCUTS = {
    "o": "Overview",
    "m": "Maintenance",
    "s": "Access",
}
STOPS_MAX = 150
REFUSALS_MAX = 60
FOCUS_PROBLEM = """() => {
  const focused = document.activeElement;
  const box = focused.getBoundingClientRect();
  const style = getComputedStyle(focused);
  const isInside = box.bottom > 0 && box.top < innerHeight && box.right > 0;
  const isSeen = style.outlineStyle !== "none" && parseFloat(style.outlineWidth) >= 1;
  return isSeen && isInside ? "" : focused.outerHTML.slice(0, 200);
}"""


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_focused_elements_are_visible_on_every_page(
    keys: MainContentKeyboard, page: Page, scheme: str
) -> None:
    """From the top of each page to its end, every focused element has a visible focus ring."""
    page.emulate_media(color_scheme=scheme)
    keys.open("/c/local/keys")
    for letter, title in PAGE_SHORTCUTS.items():
        keys.go(letter, title)
        keys.at.settle()
        page.evaluate("document.activeElement.blur()")
        stops = 0
        keys.press("Tab")
        while page.evaluate(HAS_FOCUS):
            assert page.evaluate(FOCUS_PROBLEM) == "", title
            stops += 1
            assert stops < STOPS_MAX, title
            page.keyboard.press("Tab")
        assert stops > 20, title


def test_live_updates_keep_the_focus_and_expanded_sections(
    keys: MainContentKeyboard, page: Page
) -> None:
    page.clock.install()
    for path, name in (("/maintenance", "Defragment only m1"),):
        keys.open(f"/c/local{path}")
        keys.to("link", name)
        wait_for_refresh(page, 6_000)
        expect(page.get_by_role("link", name=name)).to_be_focused()
    keys.open("/c/local")
    keys.unfold("View as table")
    wait_for_refresh(page, 11_000)
    expect(page.locator("main details[open] summary")).to_be_focused()
    keys.press("Tab")  # an element without an id keeps the focus too
    values = page.locator("main details[open]").get_by_role("region")
    expect(values).to_be_focused()
    wait_for_refresh(page, 11_000)
    expect(values).to_be_focused()


def wait_for_refresh(page: Page, milliseconds: int) -> None:
    """Advance the clock, and wait until a refresh has replaced the focused element."""
    page.evaluate("document.activeElement.dataset.before = 'yes'")
    page.clock.run_for(milliseconds)
    expect(page.locator("[data-before]")).to_have_count(0)


def test_user_can_add_a_learner_promote_it_make_it_leader_and_remove_it(
    keys, page, three, base: Path
) -> None:
    peer = f"http://127.0.0.1:{free_port()}"
    keys.open("/c/local")
    keys.link("Add a member")
    keys.field("Name", "m4")
    keys.field("Peer addresses", peer)
    keys.button("Preview")
    keys.confirm_until_accepted("Add as a learner")
    expect(page.locator("h1")).to_have_text("Start m4")
    flag = re.search(r"--initial-cluster=(\S+)", page.locator("pre").first.inner_text())
    assert flag
    fourth = join(KEYDECK, base / "m4", peer, flag[1])
    try:
        expect(page.get_by_role("link", name="Promote m4")).to_be_visible()
        keys.link("Promote m4")
        wait_until_enabled(page, "Promote m4")  # it has caught up
        keys.confirm_until_accepted("Promote m4")
        expect_success(page, "m4")
        keys.link("View member")
        keys.link("Change addresses")
        keys.field("Peer addresses", f"{peer}, {peer.replace('127.0.0.1', 'localhost')}")
        keys.button("Preview")
        keys.confirm("Change m4")
        expect_success(page, peer)
        for name in ("m4", "m0"):
            keys.link(name, exact=True)
            keys.link("Make leader")
            wait_until_enabled(page, f"Make {name} the leader")
            keys.confirm(f"Make {name} the leader")
            expect_success(page, name)
            expect(page.locator("#member-rows tr", has_text=name)).to_contain_text("Leader")
        keys.link("m4", exact=True)
        keys.link("Remove")
        keys.confirm_until_accepted("Remove m4", reason="only an exercise")
        expect_success(page, "m4")
        expect(page.locator(".membership")).not_to_contain_text("m4")
    finally:
        fourth.terminate()


def wait_until_enabled(page: Page, verb: str) -> None:
    """Reload the page until the button `verb` is enabled."""
    button = page.get_by_role("button", name=verb)

    def is_enabled() -> bool:
        page.reload()
        return button.is_enabled()

    wait_until(is_enabled, SECONDS_MAX, f"{verb} is offered")


def test_user_can_defragment_a_member_by_keyboard(keys, page: Page) -> None:
    keys.open("/c/local")
    keys.go("m", "Maintenance")
    keys.link("Defragment only m1")
    keys.confirm("Defragment m1")
    expect_job(page)


def test_alarm_is_disarmed_by_keyboard(keys: MainContentKeyboard, page: Page, store: Store) -> None:
    raised = rpc_pb2.AlarmRequest(action=1, memberID=77, alarm=rpc_pb2.NOSPACE)
    store.client.write(lambda s: s.maintenance.Alarm, raised, CALL_SECONDS_MAX)
    keys.open("/c/local")
    keys.go("m", "Maintenance")
    keys.link("Disarm NOSPACE on 4d")
    keys.confirm("Disarm NOSPACE")
    expect_success(page, "NOSPACE")


def test_user_can_compare_members_analyze_sizes_and_compact_by_keyboard(
    keys, page: Page, store: Store, three
) -> None:
    for number in range(5):
        revision = store.put(b"/keyboard/key", b"%d" % number)
    wait_until_in_sync(three)
    keys.open("/c/local/maintenance")
    keys.link("Compare hashes")
    keys.link("Compare a key across members")
    expect(page.locator("input#key")).to_be_visible()
    keys.press("/")
    keys.type("/keyboard/key")
    keys.submit()
    keys.at.reload_until(".sentence", "ok")
    keys.link("Compare hashes")
    keys.to("button", "Compare now")
    keys.press("Enter")
    expect(page.locator(".sentence")).to_have_attribute("data-state", "ok")
    assert "start" not in page.url, "Reload would compare again"
    keys.link("Maintenance")
    keys.link("Storage by prefix")
    keys.button("Scan the keyspace")
    expect_job(page)
    keys.link("Storage by prefix")
    keys.link("Writes")
    expect(page.locator("#prefixes")).to_contain_text("/keyboard/")
    keys.go("m", "Maintenance")
    keys.field("Keep the history from", str(revision - 1))
    title = f"Compact at {revision_text(revision - 1)}"
    expect(page.locator("#outcome a")).to_contain_text(title)
    keys.link(title)
    keys.confirm(title)
    expect_job(page)


def test_snapshot_is_saved_downloaded_opened_and_scheduled_by_keyboard(
    keys, page, store, three, tmp_path
) -> None:
    store.put(b"/keyboard/key", b"v")
    wait_until_in_sync(three)
    keys.open("/c/local/maintenance/snapshots")
    keys.button("Save a snapshot now")
    expect_job(page)
    keys.link("Back to Backups")
    with page.expect_download() as started:
        keys.button("Download a snapshot", stays=True)
    started.value.save_as(tmp_path / "mine.db")
    assert backup_status(str(tmp_path / "mine.db")).total_keys
    keys.link("Browse the snapshot")
    keys.button("Open snapshot")
    expect_job(page)
    keys.link("Browse")
    expect(page.locator("main")).to_contain_text("as of revision")
    keys.press("/")
    keys.type("/keyboard/")
    keys.submit()
    keys.link("/keyboard/key")
    keys.button("Restore this value")
    expect(page.locator(".toasts")).to_contain_text("Restored /keyboard/key")
    keys.open("/c/local/maintenance/snapshots")
    keys.tick("Take snapshots automatically")
    keys.field("Snapshots to keep", "3", role="spinbutton")
    keys.button("Save settings")
    expect(page.locator(".toasts")).to_contain_text("keep 3")
    keys.tick("Take snapshots automatically")
    keys.button("Save settings")
    expect_success(page)
    expect(page.locator("[name=is_on]")).not_to_be_checked()


def test_uploaded_backup_is_opened_and_deleted_by_keyboard(
    keys, page, store, three, tmp_path
) -> None:
    store.put(b"/keyboard/key", b"v")
    wait_until_in_sync(three)
    backup = tmp_path / "mine.db"
    parts = store.client.transport.stream(
        store.client.config.endpoints[0],
        lambda s: s.maintenance.Snapshot,
        rpc_pb2.SnapshotRequest(),
        CALL_SECONDS_MAX,
    )
    backup.write_bytes(b"".join(part.blob for part in parts))
    keys.open("/c/local/maintenance/snapshots")
    keys.reach(page.get_by_label("File"), "File")
    with page.expect_file_chooser() as chooser:
        keys.press("Enter")
    chooser.value.set_files(backup)
    keys.button("Upload and open")
    expect_job(page)
    keys.link("Browse")
    expect(page.locator("#kept")).to_contain_text("/keyboard/key")
    keys.link("Remove…")
    keys.confirm("Remove backup")
    expect(page.locator(".toasts")).to_contain_text("Removed the snapshot upload-")


def test_users_roles_and_authentication_are_managed_by_keyboard(
    keys: MainContentKeyboard, page: Page
) -> None:
    keys.open("/c/local")
    for user in ("root", "amy"):
        create_user(keys, user)
    keys.go("s", "Access")
    keys.link("root", exact=True, within=page.locator("#users tbody th"))
    keys.choose("Grant role", "root")
    keys.button("Grant role…")
    keys.button("Grant role")
    expect(page.locator(".toasts")).to_contain_text("Granted role root")
    access_tab(keys, "Roles")
    keys.press("n")
    expect(page.get_by_label("Name", exact=True)).to_be_focused()
    keys.type("app")
    keys.submit()
    keys.choose("Allows", "read and")
    keys.field("Key", "/app/", exact=True)
    keys.submit()
    keys.button("Grant permission")
    expect(page.locator("table.log")).to_contain_text("Read and write")
    keys.go("s", "Access")
    keys.link("amy", exact=True, within=page.locator("#users tbody th"))
    keys.choose("Grant role", "app")
    keys.button("Grant role…")
    keys.button("Grant role")
    keys.link("Revoke app", stays=True)
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("link", name="Cancel")).to_be_focused()
    keys.press("Escape")
    expect(dialog).to_be_hidden()
    keys.go("s", "Access")
    access_tab(keys, "Check access")
    expect(page.locator("main [name=user]").first).to_be_focused()
    keys.type("amy")
    keys.choose("May", "put", exact=True)
    keys.field("Key", "/app/x", exact=True)
    keys.submit()
    expect_state(page, "allowed")
    access_tab(keys, "Check access")
    expect_state(page, "auth-off")
    access_tab(keys, "Users")
    keys.link("amy", exact=True, within=page.locator("#users tbody th"))
    keys.link("Set password")
    keys.labelled("Password", PASSWORD + "!", exact=True)
    keys.labelled("Confirm password", PASSWORD + "!")
    keys.button("Set password")
    expect(page.locator(".toast.warning")).to_contain_text("amy")  # authentication is still off
    give_the_connection_a_user(keys)
    for verb in ("Enable", "Disable"):
        keys.open("/c/local/users")
        keys.link(f"{verb} authentication")
        keys.confirm(f"{verb} authentication", reason="by keyboard")
        expect(page).to_have_url(re.compile("/users(#main)?$"))
    for name, noun in (("amy", "user"), ("app", "role")):
        access_tab(keys, f"{noun.capitalize()}s")
        keys.link(name, exact=True, within=page.locator("tbody th"))
        keys.link(f"Delete {noun}")
        keys.confirm(f"Delete {noun}")
        expect(page.locator(".toasts")).to_contain_text(f"Deleted {noun} {name}")


def access_tab(keys: MainContentKeyboard, name: str) -> None:
    keys.open("/c/local/users")
    keys.link(name, exact=True, within=keys.page.locator("nav.tabs"))


def create_user(keys: MainContentKeyboard, name: str) -> None:
    keys.go("s", "Access")
    keys.press("n")
    expect(keys.page.get_by_label("Name", exact=True)).to_be_focused()
    keys.type(name)
    keys.labelled("Password", PASSWORD, exact=True)
    keys.labelled("Confirm password", PASSWORD)
    keys.submit()
    expect(keys.page.locator(".toasts")).to_contain_text(f"Created user {name}")


def give_the_connection_a_user(keys: MainContentKeyboard) -> None:
    keys.open("/clusters/local")
    keys.unfold("etcd credentials")
    keys.field("User", "root", exact=True)
    keys.labelled("Password", PASSWORD, exact=True)
    keys.submit()
    expect(keys.page).to_have_url(re.compile("/clusters(#main)?$"))
