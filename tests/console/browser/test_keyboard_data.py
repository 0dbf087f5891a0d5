"""Tasks on keys, watches, leases and accounts, using only the keyboard, in the dark theme.

The tests of each page do the same with the mouse in the light theme.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect

from tests.console.support.browser import expect_facts, expect_job, expect_state, expect_success
from tests.console.support.keyboard import Keyboard, keyboard_visit
from tests.console.support.serving import ServeProcess
from tests.console.support.store import Store

pytestmark = pytest.mark.system("console")


EXPECTED = "409 .Conflict|404 .Not Found"
"""Expected responses that the browser logs as failed loads."""


@pytest.fixture
def keys(chromium: Browser, served: ServeProcess, signed_in) -> Iterator[Keyboard]:
    with keyboard_visit(chromium, served.base, signed_in) as keyboard:
        yield keyboard
        keyboard.at.ignore_errors(EXPECTED)
        keyboard.at.assert_no_errors()


def test_sign_in_and_sign_out_work_by_keyboard(
    chromium: Browser, served: ServeProcess, served_store: Store
) -> None:
    with keyboard_visit(chromium, served.base) as keys:
        keys.open("/c/local/keys")
        keys.field("Name", "admin", exact=True)
        keys.press("Tab")
        keys.type(served.password or "")
        keys.press("Enter")
        expect(keys.page.locator("h1")).to_have_text("Keys")
        keys.unfold("admin")
        keys.button("Sign out")
        expect(keys.page.get_by_role("button", name="Sign in")).to_be_visible()
        keys.at.assert_no_errors()


def test_cluster_is_added_tested_and_removed_by_keyboard(
    keys: Keyboard, served: ServeProcess
) -> None:
    page = keys.page
    keys.open("/c/local")
    keys.go("c", "Clusters")
    keys.link("Add cluster")
    keys.field("Name", "by keys", exact=True)
    keys.choose("Environment", "st")
    keys.radio("violet", "automatic")
    keys.field("Endpoints", served.client_url)
    keys.to("checkbox", "Read-only")
    keys.press("Space")
    keys.button("Test connection")
    expect(page.locator("#probe")).to_contain_text("is reachable")
    keys.button("Add cluster")
    expect(page.locator(".toast")).to_contain_text("by keys")
    keys.open("/c/by-keys/keys")
    expect(page.locator(".ro").first).to_have_text("Read-only")
    keys.unfold("by keys")
    keys.link("local")
    expect(page).to_have_url(re.compile("/c/local/keys$"))
    keys.open("/clusters/by-keys")
    keys.link("Remove connection")
    keys.button("Remove connection")
    expect(page.locator("main")).not_to_contain_text("by keys")


def test_keys_are_browsed_by_keyboard(keys: Keyboard, served_store: Store) -> None:
    page = keys.page
    for number in range(130):
        served_store.put(b"/walk/%03d/v" % number, b"v%d" % number)
    keys.open("/c/local/keys")
    keys.press("/")
    keys.type("/walk/")
    expect(page).to_have_url(re.compile("q=%2Fwalk%2F"))
    expect(page.locator(".scan-line")).to_contain_text("130 matches")
    keys.press("Escape", "]")
    expect(page.locator("#listing .pager")).to_contain_text("101–130")
    keys.link("/walk/129/v", exact=True)
    expect(page.locator("h1")).to_have_text("/walk/129/v")
    keys.link("Hex", exact=True)
    expect(page.locator("pre.value")).to_contain_text("00000000  76")
    # The tree is a single tab stop. Arrow keys move within it.
    expect(page.locator("#tree [aria-current] .nm")).to_have_text("v")
    keys.tree("v")
    keys.press("ArrowLeft", "ArrowLeft", "ArrowLeft", "Enter")  # up to /walk/
    expect(page).to_have_url(re.compile("prefix=/walk/$"))
    keys.tree("/walk/")
    keys.press("ArrowDown", "ArrowDown", "ArrowRight")
    expect(page.locator("#tree :focus")).to_contain_text("001/")
    expect(page.locator("#tree :focus")).to_have_attribute("aria-expanded", "true")
    keys.press("ArrowRight", "Enter")
    expect(page.locator("h1")).to_have_text("/walk/001/v")
    expect(page.locator("h1")).to_be_focused()
    old = served_store.put(b"/walk/001/v", b"newer") - 1
    keys.unfold("View")
    keys.field("As of revision or time", str(old), role="combobox")
    keys.choose("Read", "ser")
    keys.button("Apply")
    expect(page.locator("pre.value")).to_have_text("v1")
    expect(page.locator(".view-options summary")).to_contain_text("Serializable")
    keys.press("]")
    expect(page.locator("pre.value")).to_have_text("newer")


def test_key_is_created_edited_and_deleted_by_keyboard(keys: Keyboard, served_store: Store) -> None:
    page = keys.page
    keys.open("/c/local/keys")
    keys.press("n")
    keys.field("Key", r"/hand/\xff", exact=True)
    keys.field("Value", "one\ntwo\n")
    keys.button("Create key")
    expect(page.locator("h1")).to_have_text(r"/hand/\xff")
    keys.press("e")
    expect(page.get_by_label("Value")).to_be_focused()
    keys.field("Value", "one\nthree\n")
    keys.button("Review change")
    expect(page.locator(".diff .add")).to_contain_text("three")
    expect(page.get_by_role("button", name="Save", exact=True)).to_be_focused()
    keys.press("Enter")
    expect(page.locator("pre.value")).to_have_text("one\nthree\n")
    keys.button("Undo")
    expect(page.locator("pre.value")).to_have_text("one\ntwo\n")
    for verb, name in (("Duplicate", "/hand/two"), ("Rename", "/hand/three")):
        keys.menu("More for this key")
        keys.link(f"{verb} key")
        keys.field("New name", name)
        keys.press("Enter")
        expect(page.locator("h1")).to_have_text(name)
    assert served_store.get(b"/hand/two") is None
    keys.link("Delete key")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("link", name="Cancel")).to_be_focused()
    keys.press("Escape")
    expect(dialog).to_be_hidden()
    expect(page.get_by_role("link", name="Delete key")).to_be_focused()  # back where it was
    keys.press("Enter")
    keys.button("Delete key", within=dialog)
    expect(page.locator(".toast").last).to_contain_text("Deleted")
    assert served_store.get(b"/hand/three") is None
    keys.button("Undo")
    expect(page.locator(".toast").last).to_contain_text("Undone")
    assert served_store.get(b"/hand/three").value == b"one\ntwo\n"


def test_edit_conflict_is_resolved_by_keyboard(keys: Keyboard, served_store: Store) -> None:
    page = keys.page
    served_store.put(b"/hand/race", b"a\nb\nc\nd\n")
    keys.open("/c/local/key?key=/hand/race")
    keys.press("e")
    keys.field("Value", "a\nb\nc\nmine\n")
    keys.button("Review change")
    expect(page.get_by_role("button", name="Save", exact=True)).to_be_focused()
    served_store.put(b"/hand/race", b"theirs\nb\nc\nd\n")
    keys.press("Enter")
    expect_state(page, "changed")
    keys.to("region", "What they changed", exact=True)
    keys.button("Review merged version")
    expect(page.get_by_role("button", name="Save", exact=True)).to_be_focused()
    keys.press("Enter")
    expect(page.locator("pre.value")).to_have_text("theirs\nb\nc\nmine\n")


def test_range_is_deleted_and_restored_by_keyboard(keys: Keyboard, served_store: Store) -> None:
    page = keys.page
    for number in range(3):
        served_store.put(b"/hand-range/%d" % number, b"v")
    keys.open("/c/local/keys?prefix=/hand-range/")
    keys.unfold("View as etcdctl")
    keys.radio("curl", "etcdctl")
    expect(page.locator("#command-curl")).to_be_visible()
    keys.menu("More for these keys")
    keys.link("Delete these keys")
    expect(page.get_by_role("link", name="Cancel")).to_be_focused()
    keys.button("Delete 3 keys")
    expect(page.locator("h1")).to_contain_text("Deleted 3 keys")
    keys.link("Undo")
    expect(page.get_by_role("link", name="Cancel")).to_be_focused()
    keys.button("Create 3 keys")
    expect_job(page)
    assert served_store.get(b"/hand-range/1").value == b"v"
    keys.link("Undo")
    expect_facts(page, delete=3)


def test_keys_are_exported_and_imported_by_keyboard(keys: Keyboard, served_store: Store) -> None:
    page = keys.page
    served_store.put(b"/hand-out/a", b"1")
    page.on("filechooser", lambda _: None)  # must be registered before the chooser opens
    keys.open("/c/local/keys?prefix=/hand-out/")
    keys.menu("More for these keys")
    keys.to("link", "Export as NDJSON")
    with page.expect_download() as download:
        keys.press("Enter")
    exported = download.value.path().read_bytes()
    assert json.loads(exported)["key"] == "/hand-out/a"
    keys.link("Import keys")
    keys.to("button", "File", exact=True)
    with page.expect_file_chooser() as chooser:
        keys.press("Enter")
    file = {"name": "keys.ndjson", "mimeType": "", "buffer": exported.replace(b'"1"', b'"2"')}
    chooser.value.set_files(file)
    keys.button("Preview")
    expect_facts(page, change=1)
    keys.button("Change 1 key")
    expect_job(page)
    assert served_store.get(b"/hand-out/a").value == b"2"
    keys.link("Back to keys")
    expect(page.locator("h1")).to_have_text("/hand-out/")


def test_keys_and_values_are_searched_by_keyboard(keys: Keyboard, served_store: Store) -> None:
    page = keys.page
    served_store.put(b"/hand/needle", b"in a haystack")
    keys.open("/c/local/keys?prefix=/hand/")
    keys.press("s")
    expect(page.get_by_role("searchbox")).to_be_focused()
    keys.type("NEEDLE")
    expect(page.locator("#scan-rows tr")).to_have_count(1)
    keys.field("Search keys", "haystack", role="searchbox")
    expect(page.locator(".scan-line")).to_contain_text("No matches")
    keys.choose("In", "val")
    keys.button("Search")
    expect(page.locator("mark")).to_have_text("haystack")
    keys.field("Text", "a hay")
    keys.button("Search")
    expect(page.locator("mark")).to_have_text("a hay")
    keys.link("/hand/needle", exact=True)
    expect(page.locator("h1")).to_have_text("/hand/needle")


def test_versions_are_compared_and_restored_by_keyboard(
    keys: Keyboard, served_store: Store
) -> None:
    page = keys.page
    revisions = [served_store.put(b"/hand/old", b"line %d\n" % number) for number in range(3)]
    served_store.put(b"/hand/lost", b"bye\n")
    served_store.delete(b"/hand/lost")
    keys.open("/c/local/key?key=/hand/old")
    keys.press("h")
    keys.radio(f"Compare from revision {revisions[0]}", f"Compare from revision {revisions[1]}")
    keys.button("Compare versions")
    expect(page.locator(".diff .del")).to_have_text("−line 0")
    keys.link(f"Restore revision {revisions[0]}")
    keys.button("Restore version 1")
    expect(page.locator("#toasts")).to_contain_text("Restored /hand/old")
    keys.button("Undo")
    expect(page.locator("#toasts")).to_contain_text("Undone")
    keys.open("/c/local/keys")
    keys.go("h", "History")
    keys.press("/")
    keys.type("/hand/")
    keys.press("Enter")
    keys.link("Deleted keys")
    keys.link("Restore /hand/lost")
    keys.button("Restore version 1")
    expect(page.locator("#toasts")).to_contain_text("Restored /hand/lost")
    assert served_store.get(b"/hand/lost").value == b"bye\n"
    keys.open("/c/local/history?prefix=/hand/old")
    keys.link(f", revision {revisions[1]}")
    expect(page.locator("h1")).to_contain_text("Revision")
    keys.press("[")
    expect(page).to_have_url(re.compile(f"/revision/{revisions[0]}$"))
    keys.press("]")
    expect(page).to_have_url(re.compile(f"/revision/{revisions[1]}$"))


def test_watch_is_started_and_paused_by_keyboard(keys: Keyboard, served_store: Store) -> None:
    page = keys.page
    rows = page.locator("#watch-rows > li").filter(has_text=re.compile("/eye/|/ear/"))
    chip = page.locator("#watch-chips")
    keys.open("/c/local/keys")
    keys.go("w", "Watch")
    for prefix in ("/eye/", "/ear/"):
        keys.press("/")
        keys.type(prefix)
        keys.press("Enter")
        expect(page.locator(".change-filter")).to_contain_text(f"{prefix}…")
        expect(chip).to_have_text("live")
        keys.press("Escape")
    served_store.put(b"/eye/a", b"old\n")
    served_store.put(b"/ear/a", b"v")
    expect(rows).to_have_count(2)
    keys.link("Stop watching /ear/…")
    expect(page.locator(".change-filter")).not_to_contain_text("/ear/…")
    expect(chip).to_have_text("live")
    keys.press("p")
    expect(page.locator("#watch-counts")).to_contain_text("Paused: 0 waiting")
    served_store.put(b"/eye/a", b"new\n")
    expect(page.locator("#watch-counts")).to_contain_text("Paused: 1 waiting")
    keys.press("p")
    expect(rows).to_have_count(2)
    expect(rows.first).to_contain_text("old → new")
    keys.field("Key contains", "other", role="searchbox")
    keys.unfold("More filters")
    keys.choose("Events", "del")
    keys.button("Watch", exact=True)
    expect(page).to_have_url(re.compile("text=other"))
    expect(chip).to_have_text("live")


def test_lease_is_granted_renewed_and_revoked_by_keyboard(
    keys: Keyboard, served_store: Store
) -> None:
    page = keys.page
    keys.open("/c/local/keys")
    keys.go("l", "Leases")
    keys.press("n")
    keys.field("Time to live", "900")
    keys.field("Id", "5eed")
    keys.press("Enter")
    expect(page).to_have_url(re.compile("/lease/5eed$"))
    served_store.put(b"/hand/leased", b"v", 0x5EED)
    keys.press("r")
    expect_success(page, "900 s")
    keys.link("Revoke lease")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("link", name="Cancel")).to_be_focused()
    expect(dialog).to_contain_text("/hand/leased")
    keys.button("Revoke lease", within=dialog)
    expect_success(page, "1 key")
    assert served_store.get(b"/hand/leased") is None


def test_accounts_are_managed_and_audited_by_keyboard(keys: Keyboard, served: ServeProcess) -> None:
    page = keys.page
    keys.open("/accounts")
    keys.link("New account")
    keys.field("Name", "keyra", exact=True)
    keys.choose("local", "ed")
    keys.button("Create account")
    expect(page.locator("#password-once")).not_to_be_empty()
    keys.link("Done")
    keys.link("keyra")
    keys.choose("local", "op")
    keys.button("Save account")
    expect(page.locator("main")).to_contain_text("operator on local")
    keys.go("a", "Audit log")
    keys.press("/")
    keys.type("keyra")
    keys.press("Enter")
    expect(page).to_have_url(re.compile("q=keyra"))
    expect(page.locator("table.audit tbody tr")).not_to_have_count(0)
    keys.choose("Outcome", "do")
    keys.button("Show")
    expect(page).to_have_url(re.compile("outcome=done"))
    keys.to("link", "Export these rows")
    with page.expect_download() as download:
        keys.press("Enter")
    assert "keyra" in download.value.path().read_text()


def test_navigation_aids_and_theme_switch_work_by_keyboard(
    keys: Keyboard, served_store: Store
) -> None:
    page = keys.page
    keys.open("/c/local")
    keys.press("Tab")
    expect(page.locator("a.skip")).to_be_focused()
    keys.press("Enter")
    expect(page.locator("#main")).to_be_focused()
    keys.press("Control+k")
    keys.type("/app/config")
    expect(page.locator('#palette-list [aria-selected="true"]')).to_contain_text("/app/config")
    keys.press("Enter")
    expect(page.locator("h1")).to_have_text("/app/config")
    keys.press("?")
    expect(page.locator("#shortcuts")).to_contain_text("History")
    keys.press("Escape")
    expect(page.locator("#shortcuts")).to_be_hidden()
    keys.menu("Help: what is this page?")
    expect(page.locator(".help-pop")).to_be_visible()
    keys.press("Escape")
    expect(page.locator(".help-pop")).to_be_hidden()
    keys.menu("Theme")
    keys.button("Light")
    expect(page.locator("html")).to_have_attribute("data-theme", "light")
    keys.menu("Theme")
    with page.expect_response("**/theme"):
        keys.button("System")
    expect(page.locator("html")).not_to_have_attribute("data-theme", "light")
