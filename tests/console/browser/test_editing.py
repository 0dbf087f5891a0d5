"""Drafts of the key editor, and what follows the open key or folder."""

from __future__ import annotations

import re

from playwright.sync_api import expect

from tests.console.support.browser import Visit, expect_state, expect_success, sign_in, visit
from tests.console.support.store import Store


def warns_on_leaving(tab: Visit) -> bool:
    """Whether the page asks the browser to warn before it is left."""
    tab.settle()
    return not tab.page.evaluate("dispatchEvent(new Event('beforeunload', {cancelable: true}))")


def click_and_load(tab: Visit, button: str) -> None:
    with tab.page.expect_navigation():
        tab.page.get_by_role("button", name=button, exact=True).click()
    tab.settle()


def test_only_unsaved_input_needs_a_confirmation(tab: Visit, served_store: Store) -> None:
    page, prompts = tab.page, []
    page.on("dialog", lambda dialog: (prompts.append(dialog.type), dialog.dismiss()))
    served_store.put(b"/warn/key", b"old")
    tab.open("/c/local/key/edit?key=/warn/key")
    assert not warns_on_leaving(tab)
    tab.press("x", "Backspace")
    assert not warns_on_leaving(tab)
    tab.write_value("new")
    with page.expect_event("dialog"):
        page.locator(".sidebar").get_by_role("link", name="Leases").click(no_wait_after=True)
    expect(page.locator(".cm-content")).to_have_text("new")
    for button in "Review change", "Back to editing", "Review change":
        click_and_load(tab, button)
        assert warns_on_leaving(tab)
    click_and_load(tab, "Save")
    assert (served_store.get(b"/warn/key").value, prompts) == (b"new", ["beforeunload"])


def test_error_page_of_the_palette_does_not_replace_typed_text(tab: Visit) -> None:
    page = tab.page
    tab.open("/c/local/keys/new")
    tab.write_value("typed")
    page.route("**/go?*", lambda route: route.fulfill(status=500, body='<main id="main"></main>'))
    page.evaluate("addEventListener('htmx:afterRequest', () => { window.hasFailed = true; })")
    page.evaluate("void htmx.ajax('GET', '/go?q=', {source: '#palette-input'}).catch(() => {})")
    page.wait_for_function("() => window.hasFailed")
    expect(page.locator(".cm-content")).to_have_text("typed")
    tab.ignore_errors("500")


def test_draft_lasts_from_submit_until_discard_or_save(tab: Visit, served_store: Store) -> None:
    page, restored = tab.page, tab.page.locator("[data-restored]")
    editor = "/c/local/key/edit?key=/draft/key"
    served_store.put(b"/draft/key", b"old")
    tab.open(editor)
    tab.write_value("never submitted")
    tab.open(editor)
    expect(page.locator(".cm-content")).to_have_text("old")
    tab.write_value("rejected")
    click_and_load(tab, "Review change")
    tab.open(editor + "&source=file")
    expect(page.locator("#file")).to_be_visible()
    expect(restored).to_be_hidden()
    tab.open(editor)
    expect(restored).to_be_visible()
    click_and_load(tab, "Review change")
    page.get_by_role("link", name="Discard").click()
    page.get_by_role("link", name="Edit", exact=True).click()
    expect(page.locator(".cm-content")).to_have_text("old")
    tab.write_value("saved")
    click_and_load(tab, "Review change")
    click_and_load(tab, "Save")
    assert "saved" not in page.evaluate("JSON.stringify(sessionStorage)")


def test_restored_draft_keeps_the_revision_it_started_from(tab: Visit, served_store: Store) -> None:
    page, base = tab.page, served_store.put(b"/draft/raced", b"old")
    tab.open("/c/local/key/edit?key=/draft/raced")
    tab.write_value("mine")
    click_and_load(tab, "Review change")
    served_store.put(b"/draft/raced", b"theirs")
    page.reload()
    expect(page.locator(".editor .facts")).to_contain_text(f"Editing revision {base}")
    click_and_load(tab, "Review change")
    expect_state(page, "changed")
    tab.ignore_errors("409 .Conflict")


def test_back_from_the_editor_after_a_conflict_keeps_the_conflict(tab: Visit, served_store) -> None:
    served_store.put(b"/draft/conflict", b"old")
    tab.open("/c/local/key/edit?key=/draft/conflict")
    tab.write_value("mine")
    served_store.put(b"/draft/conflict", b"theirs")
    for button in "Review change", "Back to editing":
        click_and_load(tab, button)
    tab.page.once("dialog", lambda dialog: dialog.accept())
    tab.page.go_back()
    expect(tab.page.locator("[data-restored]")).to_be_visible()
    for button in "Review change", "Overwrite with yours":
        click_and_load(tab, button)
    assert served_store.get(b"/draft/conflict").value == b"mine"
    tab.ignore_errors("409 .Conflict")


def test_back_from_the_review_keeps_the_chosen_expiry(tab: Visit, served_store: Store) -> None:
    served_store.put(b"/draft/expiry", b"old")
    tab.open("/c/local/key/edit?key=/draft/expiry")
    tab.write_value("mine")
    tab.page.get_by_label("After a time").check()
    tab.page.get_by_label("Time to live").fill("1h")
    click_and_load(tab, "Review change")
    tab.open("/c/local/key/edit?key=/draft/expiry")
    click_and_load(tab, "Review change")
    expect_state(tab.page, "expires")
    tab.page.get_by_role("link", name="Discard").click()


def test_typing_continues_a_prefilled_name(tab: Visit, served_store: Store) -> None:
    served_store.put(b"/cursor/a", b"v")
    for path, field in ("keys/new", "#key"), ("key/rename", "#new"), ("key/duplicate", "#new"):
        tab.open(f"/c/local/{path}?key=/cursor/a")
        expect(tab.page.locator(field)).to_be_focused()
        tab.press("b")
        expect(tab.page.locator(field)).to_have_value("/cursor/ab")


def test_editor_keeps_the_focus_until_escape_and_tab(tab: Visit, served_store: Store) -> None:
    page, content = tab.page, tab.page.locator(".cm-content")
    served_store.put(b"/find/key", b"first\nlow")
    tab.open("/c/local/key/edit?key=/find/key")
    tab.press("Control+Shift+K")
    expect(content).to_have_text("low")
    expect(page.locator("#palette")).to_be_hidden()
    tab.press("Control+f")
    expect(page.locator(".cm-search [name=search]")).to_be_focused()
    tab.press(*"low", "Enter", "Escape", *"high", "Tab", "y")
    expect(page.locator("#value")).to_have_value("high  y")
    tab.press("Control+a", "Escape", "Tab")
    expect(content).not_to_be_focused()
    expect(page.locator("#value")).to_have_value("high  y")


def test_empty_folder_shows_later_deletions(tab: Visit, served_store: Store) -> None:
    served_store.put(b"/gone/first", b"v")
    served_store.delete(b"/gone/first")
    tab.open("/c/local/keys?prefix=/gone/")
    deletions = tab.page.locator("#last-deletions")
    expect(deletions).to_contain_text("/gone/first")
    served_store.put(b"/gone/second", b"v")
    served_store.delete(b"/gone/second")
    expect(deletions).to_contain_text("/gone/second")


def test_new_key_after_back_button_has_the_displayed_value(tab: Visit, served_store: Store) -> None:
    page = tab.page
    tab.open("/c/local/keys/new?key=/again/first")
    tab.write_value("only for the first key")
    page.get_by_role("button", name="Create key").click()
    expect_success(page, "/again/first")
    tab.settle()
    page.go_back()
    expect(page.locator(".cm-content")).to_have_text("")
    page.get_by_label("Key", exact=True).fill("/again/second")
    page.get_by_role("button", name="Create key").click()
    expect_success(page, "/again/second")
    assert served_store.get(b"/again/second").value == b""


def test_typing_over_highlighted_text_causes_no_error(tab: Visit, served_store: Store) -> None:
    served_store.put(b"/typed/a.yaml", b"host: 'db'\nport: 1\n")
    tab.open("/c/local/key/edit?key=/typed/a.yaml")
    tab.page.locator(".cm-content").click()
    tab.press("Control+a", "x", "y")
    expect(tab.page.locator(".cm-content")).to_have_text("xy")
    tab.assert_no_errors()


def test_reload_of_the_review_and_back_after_save_open_the_editor(tab: Visit, served_store) -> None:
    page = tab.page
    served_store.put(b"/back/key", b"old")
    tab.open("/c/local/key/edit?key=/back/key")
    tab.write_value("new")
    with page.expect_navigation():
        page.get_by_role("button", name="Review change").click()
    page.reload()
    expect(page.locator(".cm-content")).to_have_text("new")
    page.get_by_role("button", name="Review change").click()
    page.get_by_role("button", name="Save", exact=True).click()
    expect_success(page, "/back/key")
    tab.settle()
    page.go_back()
    expect(page.locator(".cm-content")).to_have_text("new")
    assert served_store.get(b"/back/key").version == 2


def test_back_to_a_rejected_form_restores_its_draft(tab: Visit) -> None:
    tab.open("/c/local/keys/new?key=/back/rejected.json")
    tab.write_value("not JSON")
    with tab.page.expect_navigation():
        tab.page.get_by_role("button", name="Create key").click()
    expect(tab.page.get_by_role("button", name="Save anyway")).to_be_visible()
    tab.open("/alerts")
    assert tab.page.go_back().request.method == "GET"
    expect(tab.page.locator(".cm-content")).to_have_text("not JSON")
    tab.ignore_errors("422")


def test_drafts_of_all_tabs_end_at_sign_out(chromium, served) -> None:
    session = sign_in(chromium, served.base, served.password)
    with visit(chromium, served.base, storage_state=session) as first:
        second = Visit(first.page.context.new_page(), served.base)
        for each in first, second:
            each.open("/c/local/keys/new")
            each.write_value("[hunter2, {]")
            each.page.get_by_label("Key", exact=True).fill("/sign-out.json")
            click_and_load(each, "Create key")
            assert "hunter2" in each.page.evaluate("JSON.stringify(sessionStorage)")
        second.page.goto("about:blank")
        first.page.locator("summary.who").click()
        first.page.get_by_role("button", name="Sign out").click()
        expect(first.page.get_by_role("heading", name="Sign in")).to_be_visible()
        assert "hunter2" not in first.page.evaluate("JSON.stringify(sessionStorage)")
        first.page.context.add_cookies(sign_in(chromium, served.base, served.password)["cookies"])
        second.open("/c/local/keys/new")
        expect(second.page.locator(".cm-content")).to_have_text("")


def test_open_editor_leaves_without_a_prompt_when_another_tab_signs_out(chromium, served) -> None:
    session = sign_in(chromium, served.base, served.password)
    with visit(chromium, served.base, storage_state=session) as first:
        editor = Visit(first.page.context.new_page(), served.base)
        prompts = []
        editor.page.on("dialog", lambda dialog: (prompts.append(dialog.type), dialog.accept()))
        editor.open("/c/local/keys/new")
        editor.write_value("hunter2")
        first.open("/alerts")
        first.page.locator("summary.who").click()
        first.page.get_by_role("button", name="Sign out").click()
        expect(editor.page.get_by_role("heading", name="Sign in")).to_be_visible()
        assert "hunter2" not in editor.page.evaluate("JSON.stringify(sessionStorage)")
        assert not prompts


def test_draft_survives_an_expired_session_but_not_another_account(tab: Visit, served) -> None:
    page = tab.page
    tab.open("/accounts/new")
    page.locator("#username").fill("bob")
    page.locator("main .btn.primary").click()
    password = page.locator("#password-once").text_content()
    tab.open("/c/local/keys/new")
    page.get_by_label("Key", exact=True).fill("/expired")
    tab.write_value("hunter2")
    page.context.clear_cookies(name=re.compile("session"))
    click_and_load(tab, "Create key")
    for name, secret, is_kept in ("admin", served.password, True), ("bob", password, False):
        page.context.clear_cookies()
        tab.open("/login")
        page.get_by_label("Name").fill(name)
        page.get_by_label("Password").fill(secret)
        page.get_by_role("button", name="Sign in").click()
        expect(page.locator("summary.who")).to_contain_text(name)
        tab.settle()
        assert ("hunter2" in page.evaluate("JSON.stringify(sessionStorage)")) == is_kept


def test_large_edit_is_restored_after_an_expired_session(tab: Visit, served, served_store) -> None:
    page, text = tab.page, "line\n" * 15_000
    served_store.put(b"/expired/large", text.encode())
    tab.open("/c/local/key/edit?key=/expired/large")
    tab.press("x")
    page.context.clear_cookies()
    click_and_load(tab, "Review change")
    page.get_by_role("link", name="Back").click()
    page.get_by_label("Name").fill("admin")
    page.get_by_label("Password").fill(served.password)
    click_and_load(tab, "Sign in")
    expect(page.locator("[data-restored]")).to_be_visible()
    assert page.locator("#value").input_value() == "x" + text
    tab.ignore_errors("401")


def test_cancelled_sign_out_does_not_close_other_tabs_later(tab: Visit) -> None:
    page = tab.page
    page.once("dialog", lambda dialog: dialog.dismiss())
    tab.open("/c/local/keys/new")
    tab.write_value("typed")
    page.locator("summary.who").click()
    with page.expect_event("dialog"):
        page.get_by_role("button", name="Sign out").click(no_wait_after=True)
    with page.expect_navigation():
        page.get_by_role("link", name="Discard", exact=True).press("Enter")
    assert "session-ended" not in page.evaluate("JSON.stringify(localStorage)")


def test_file_is_stored_under_the_typed_name(tab: Visit, served_store: Store, tmp_path) -> None:
    page = tab.page
    file = tmp_path / "logo.png"
    file.write_bytes(bytes(17 * 2**20))
    tab.open("/c/local/keys/new?key=/app/")
    page.get_by_label("Key", exact=True).fill("/files/logo.png")
    click_and_load(tab, "Create from a file…")
    expect(page.locator(".code")).to_be_hidden()
    page.locator("#file").set_input_files(file)
    assert "too large" in page.locator("#file").evaluate("input => input.validationMessage")
    tab.assert_accessible_in_all_layouts()
    for content, button in (b"\x89PNG", "Create key"), (b"\x89PNG2", "Save"):
        page.locator("#file").set_input_files({"name": "a", "mimeType": "a/b", "buffer": content})
        page.get_by_role("button", name=button).click()
        expect_success(page, "/files/logo.png")
        assert served_store.get(b"/files/logo.png").value == content
        page.get_by_role("link", name="Replace…").click()
        expect(page.locator("#file")).to_be_visible()


def test_format_says_why_it_leaves_invalid_json_alone(tab: Visit) -> None:
    tab.open("/c/local/keys/new?key=/format/conf")
    tab.write_value('{"a":1,}')
    tab.page.get_by_role("button", name="Format").click()
    expect(tab.page.locator(".code-tools [role=status]")).to_contain_text("valid JSON")
    tab.write_value('{"a":1}')
    tab.page.get_by_role("button", name="Format").click()
    expect(tab.page.locator("#value")).to_have_value('{\n  "a": 1\n}\n')
    expect(tab.page.locator(".code-tools [role=status]")).to_be_empty()
