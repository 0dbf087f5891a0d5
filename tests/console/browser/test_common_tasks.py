"""The console in a real browser: common tasks, both themes, phone width, and no browser errors.

The console is started with `manage.py serve` and its own member; the tests change the cluster
directly where another user would.
"""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Browser, WebSocketRoute, expect

from tests.console.support.browser import Visit, expect_state, expect_success, visit
from tests.console.support.hostile import KEYS
from tests.console.support.serving import ServeProcess
from tests.console.support.store import Store


def test_user_can_filter_the_key_list_and_open_a_key(tab: Visit) -> None:
    tab.open("/c/local/keys")
    page = tab.page
    tab.press("/")
    page.keyboard.type("/app/")
    expect(page).to_have_url(re.compile(r"search\?q=%2Fapp%2F"))
    rows = page.locator("table.keys tbody tr")
    expect(rows).to_have_count(3)
    page.get_by_role("link", name="Open the prefix").click()
    expect(page.locator(".facts")).to_contain_text("under /app/")
    page.get_by_role("link", name="/app/config").click()
    expect(page.locator("h1")).to_have_text("/app/config")
    expect(page.locator("pre.value .nt").first).to_have_text('"currency"')
    page.get_by_role("link", name="Hex").click()
    expect(page.locator("pre.value")).to_contain_text("00000000  7b 22")
    page.go_back()
    expect(page.locator("pre.value")).to_contain_text('"currency": "EUR"')
    page.locator("h1").get_by_role("link", name="app/").click()
    expect(page.locator("h1")).to_have_text("/app/")


def test_user_can_create_edit_and_delete_a_key_and_undo_with_the_mouse(
    tab: Visit, served_store: Store
) -> None:
    page = tab.page
    tab.open("/c/local/keys")
    page.get_by_role("link", name="New key").click()
    page.get_by_label("Key", exact=True).fill(r"/made/\xff here")
    tab.write_value("one\ntwo\n")
    page.get_by_role("button", name="Create key").click()
    expect_success(page, r"/made/\xff here")
    assert served_store.get(b"/made/\xff here").value == b"one\ntwo\n"

    tab.press("e")
    tab.write_value("one\nthree\n")
    page.get_by_role("button", name="Review change").click()
    expect(page.locator(".diff .del")).to_contain_text("two")
    expect(page.locator(".diff .add")).to_contain_text("three")
    tab.assert_accessible()
    page.get_by_role("button", name="Save", exact=True).click()
    expect(page.locator("pre.value")).to_have_text("one\nthree\n")
    page.get_by_role("button", name="Undo").click()
    expect(page.locator("pre.value")).to_have_text("one\ntwo\n")

    page.get_by_role("link", name="Delete key").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text(r"/made/\xff here")
    expect(dialog.get_by_role("link", name="Cancel")).to_be_focused()
    tab.assert_accessible()
    dialog.get_by_role("link", name="Cancel").click()
    expect(dialog).to_be_hidden()
    assert served_store.get(b"/made/\xff here") is not None
    page.get_by_role("link", name="Delete key").click()
    dialog.get_by_role("button", name="Delete key").click()
    expect(page.locator(".toast")).to_contain_text("Deleted")
    assert served_store.get(b"/made/\xff here") is None


def test_edit_conflict_shows_old_current_and_edited_value(tab: Visit, served_store: Store) -> None:
    served_store.put(b"/race", b"base\n")
    page = tab.page
    tab.open("/c/local/key/edit?key=/race")
    tab.write_value("mine\n")
    page.get_by_role("button", name="Review change").click()
    served_store.put(b"/race", b"theirs\n")
    # The response is 409, which the browser logs as a failed load.
    page.get_by_role("button", name="Save", exact=True).click()
    expect_state(page, "changed")
    expect(page.locator(".diff .del")).to_contain_text(["base", "theirs"])
    expect(page.locator(".diff .add")).to_contain_text(["theirs", "mine"])
    expect(page.get_by_role("button", name="Back to editing")).to_be_focused()
    tab.assert_accessible()
    assert served_store.get(b"/race").value == b"theirs\n"
    page.get_by_role("button", name="Overwrite with yours").click()
    expect(page.locator("pre.value")).to_have_text("mine\n")
    tab.ignore_errors("409 .Conflict")


def test_overview_updates_while_open(tab: Visit, served_store: Store) -> None:
    page = tab.page
    tab.open("/c/local")
    expect(page.locator("#live-chip")).to_have_text("live")
    revision = served_store.put(b"/live", b"v")
    expect(page.locator("#figures")).to_contain_text(str(revision))
    expect(page.locator("#member-rows th")).to_have_count(1)
    expect(page.locator("#member-rows td[data-label=Revision]")).to_have_text(str(revision))
    tab.assert_accessible()


def test_without_websockets_the_overview_is_polled(tab: Visit, served_store: Store) -> None:
    page = tab.page
    page.route_web_socket(re.compile("/ws/"), lambda socket: socket.close(code=1011))
    page.clock.install()
    tab.open("/c/local")
    expect(page.locator("#live-chip")).to_have_text("every 5 s")
    revision = served_store.put(b"/polled", b"v")
    page.clock.run_for(6000)
    expect(page.locator("#figures")).to_contain_text(str(revision))


@pytest.mark.parametrize("was_live", [True, False])
def test_overview_with_a_silent_socket_is_polled_until_a_socket_delivers(
    tab: Visit, served_store: Store, was_live: bool
) -> None:
    page = tab.page
    servers: list[WebSocketRoute] = []
    is_silent = not was_live

    def forward(socket: WebSocketRoute) -> None:
        if not is_silent:
            servers.append(socket.connect_to_server())

    page.route_web_socket(re.compile("/ws/"), forward)
    page.clock.install()
    tab.open("/c/local")
    if was_live:
        expect(page.locator("#live-chip")).to_have_text("live")
        is_silent = True
        servers[0].on_message(lambda message: None)
    revision = served_store.put(b"/silent", b"v")
    page.clock.run_for(21_000)
    expect(page.locator("#live-chip")).to_have_text("every 5 s")
    expect(page.locator("#figures")).to_contain_text(str(revision))
    expect(page.locator("#stalled")).to_be_empty()
    is_silent = False
    page.clock.run_for(21_000)
    expect(page.locator("#live-chip")).to_have_text("live")


def test_editing_keys_and_changing_the_theme_work_without_javascript(
    chromium: Browser, served: ServeProcess, signed_in, served_store: Store
) -> None:
    with visit(chromium, served.base, storage_state=signed_in, java_script_enabled=False) as tab:
        page = tab.page
        tab.open("/c/local/keys")
        page.get_by_role("searchbox").fill("/app/")
        page.keyboard.press("Enter")
        page.get_by_role("link", name="/app/flags").click()
        page.get_by_role("link", name="Edit").click()
        page.get_by_label("Value").fill("refunds: true\n")
        page.get_by_role("button", name="Review change").click()
        page.get_by_role("button", name="Save", exact=True).click()
        toast = page.locator(".toast").last
        expect(toast).to_contain_text("Saved /app/flags")
        assert served_store.get(b"/app/flags").value == b"refunds: true\n"
        page.get_by_role("button", name="Undo").click()
        expect(toast).to_contain_text("Undone")
        page.get_by_role("link", name="Delete key").click()
        page.get_by_role("button", name="Delete key").click()
        expect(toast).to_contain_text("Deleted /app/flags")
        assert served_store.get(b"/app/flags") is None
        page.get_by_role("button", name="Undo").click()
        expect(toast).to_contain_text("Undone")
        assert served_store.get(b"/app/flags").value == KEYS[b"/app/flags"]
        page.locator("summary[aria-label^=Theme]").click()
        page.get_by_role("button", name="Dark").click()
        expect(page.locator("html")).to_have_attribute("data-theme", "dark")
        page.locator("summary", has_text="admin").click()
        page.get_by_role("link", name="Change password").click()
        expect(page.locator("h1")).to_have_text("Change password")
        tab.assert_no_errors()


def test_theme_changes_without_a_reload(tab: Visit) -> None:
    page = tab.page
    tab.open("/c/local/keys/new")
    tab.write_value("half a thought")
    page.locator("summary[aria-label^=Theme]").click()
    with page.expect_response("**/theme"):
        page.get_by_role("button", name="Dark").click()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    expect(page.locator(".cm-content")).to_have_text("half a thought")
    page.reload()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")


def test_search_box_shows_a_hint_while_an_escape_sequence_is_incomplete(tab: Visit) -> None:
    page = tab.page
    tab.open("/c/local/keys")
    box = page.get_by_role("searchbox")
    box.press_sequentially("/hostile/\\")
    expect(page.locator("#q_error")).to_be_visible()
    expect(box).to_be_focused()
    box.press_sequentially("xff")
    expect(page.locator("table.keys tbody tr")).to_have_count(1)


def test_keyboard_operates_the_shortcuts_the_menus_and_the_skip_to_content_link(tab: Visit) -> None:
    page = tab.page
    tab.open("/c/local")
    tab.chord("g", "k")
    expect(page).to_have_url(re.compile("/c/local/keys$"))
    tab.press("Tab")
    expect(page.locator("a.skip")).to_be_focused()
    tab.press("Enter")
    expect(page.locator("#main")).to_be_focused()
    menu = page.locator("details.cluster-menu")
    menu.locator("summary").click()
    expect(menu).to_have_attribute("open", "")
    tab.assert_accessible()
    page.keyboard.press("Escape")
    expect(menu).not_to_have_attribute("open", "")


def test_expired_session_redirects_to_the_sign_in_page(tab: Visit) -> None:
    page = tab.page
    tab.open("/c/local/keys")
    page.context.clear_cookies()
    page.get_by_role("searchbox").fill("/app/")
    expect(page.get_by_role("button", name="Sign in")).to_be_visible()
    tab.ignore_errors("401 .Unauthorized")


def test_keys_of_an_input_method_are_no_shortcuts(tab: Visit) -> None:
    page = tab.page
    tab.open("/c/local/keys")
    search = page.locator("#search-text")
    search.focus()
    for key in ("ArrowDown", "Escape"):
        search.dispatch_event("keydown", {"key": key, "isComposing": True, "bubbles": True})
        expect(search).to_be_focused()
    page.keyboard.press("Escape")
    expect(search).not_to_be_focused()


def test_keys_and_values_are_not_offered_for_translation(tab: Visit) -> None:
    tab.open("/c/local/key?key=/app/config")
    assert not tab.page.locator("pre.value").evaluate("element => element.translate")
