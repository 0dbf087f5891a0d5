"""The key browser in a real browser: by mouse and by keyboard."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.console.support.browser import Visit, expect_facts, expect_job, expect_state, visit
from tests.console.support.serving import ServeProcess
from tests.console.support.store import Store

KEYS: dict[bytes, bytes] = {
    b"/tree/a": b"a key",
    b"/tree/a/": b"a key and a folder",
    b"/tree/a/deep/x": b'{"x": 1}',
    b"/tree/a/deep/y": b"why",
    b"/tree/a//empty": b"an empty name",
    b"/tree/\xff/\x00": bytes(range(256)),
    b"/tree/<script>document.title='owned'</script>/k": b"v",
    b"tree:with:colons": b"v",
    b"/tree/z": b"last",
} | {b"/tree/wide/%03d/v" % number: b"v" for number in range(130)}


@pytest.fixture(scope="module")
def keys(served_store: Store) -> Store:
    for key, value in KEYS.items():
        served_store.put(key, value)
    return served_store


def row(page: Page, name: str):
    return page.get_by_role("treeitem").filter(
        has=page.locator(".nm", has_text=re.compile(f"^{re.escape(name)}$"))
    )


def test_tree_works_with_the_mouse(tab: Visit, keys: Store) -> None:
    page = tab.page
    tab.open("/c/local/keys")
    row(page, "/tree/").locator(".tw").click()  # expands without navigating
    expect(page).to_have_url(re.compile("/c/local/keys$"))
    expect(row(page, "/tree/")).to_have_attribute("aria-expanded", "true")
    expect(row(page, "wide/")).to_contain_text("130")
    row(page, "a/").click()
    expect(page).to_have_url(re.compile("prefix=/tree/a/$"))
    expect(page.locator("#listing")).to_contain_text("under /tree/a/")
    expect_state(page, "same-name")
    row(page, "deep/").click()
    expect(page).to_have_url(re.compile("prefix=/tree/a/deep/$"))
    row(page, "x").click()
    expect(page.locator("h1")).to_have_text("/tree/a/deep/x")
    expect(page.locator("#crumbs")).to_contain_text("/tree/a/deep/x")
    expect(row(page, "wide/")).to_be_visible()  # the tree stays as it was
    expect(row(page, "x")).to_have_attribute("aria-current", "true")
    tab.assert_accessible()
    row(page, "/tree/").locator(".tw").click()
    expect(row(page, "wide/")).to_be_hidden()
    page.reload()
    expect(row(page, "x")).to_have_attribute("aria-current", "true")
    page.go_back()
    expect(page.locator("h1")).to_have_text("/tree/a/deep/")


def wait_for_tree(page: Page) -> None:
    expect(page.locator("[role=tree]:not([aria-busy]) [aria-current]")).to_be_visible()


def test_tree_keeps_siblings_open_folders_and_scroll_position(tab: Visit, keys: Store) -> None:
    page = tab.page
    tab.open("/c/local/key?key=/tree/a/deep/x")
    wait_for_tree(page)
    row(page, "wide/").locator(".tw").click()  # a sibling of a parent folder
    row(page, "040/").click()
    row(page, "v").click()
    expect(page.locator("h1")).to_have_text("/tree/wide/040/v")
    top = page.locator("#tree").evaluate("tree => tree.scrollTop")
    assert top > 0
    page.reload()
    wait_for_tree(page)
    expect(row(page, "deep/")).to_have_attribute("aria-expanded", "true")
    expect(page.locator("#tree")).to_have_js_property("scrollTop", top)


def test_click_in_the_tree_replaces_a_slow_request(tab: Visit, keys: Store) -> None:
    page = tab.page
    tab.open("/c/local/key?key=/tree/a/deep/x")
    wait_for_tree(page)
    page.route(re.compile("/key\\?key=/tree/z"), lambda route: None)  # never answered
    with page.expect_request(re.compile("key=/tree/z")):
        row(page, "z").click()
    row(page, "y").click()
    expect(page.locator("h1")).to_have_text("/tree/a/deep/y")
    tab.assert_no_errors()


def test_list_and_tree_follow_writes_and_keep_the_selection(tab: Visit, keys: Store) -> None:
    page = tab.page
    keys.put_all({b"/live/b": b"one", b"/live/c": b"gone soon"})
    tab.open("/c/local/keys?prefix=/live/")
    page.get_by_label("Select /live/b").check()
    keys.put_all({b"/live/a/new": b"new", b"/live/b": b"two"})
    keys.delete(b"/live/c")
    expect(page.locator(".keys td.value")).to_have_text(["new", "two"])
    expect(page.locator(".keys tbody :checked")).to_have_value("/live/b")
    expect(page.get_by_label("Select /live/b")).to_be_focused()
    expect(page.locator("[data-selected]")).to_contain_text("1")
    expect(page.locator("li[data-path='/live/'] li .nm")).to_have_text(["a/", "b"])


def test_back_button_does_not_move_the_selection_to_another_key(tab: Visit, keys: Store) -> None:
    page = tab.page
    keys.put_all({b"/back/b": b"1", b"/back/d": b"2"})
    tab.open("/c/local/keys?prefix=/back/")
    page.get_by_label("Select /back/d").check()
    tab.open("/c/local/leases")
    keys.put(b"/back/a", b"0")
    page.go_back()
    expect(page.locator(".keys td.value")).to_have_text(["0", "1", "2"])
    expect(page.get_by_label("Select /back/b")).not_to_be_checked()


def test_update_keeps_open_menus_typed_text_and_choices(tab: Visit, keys: Store) -> None:
    page = tab.page
    keys.put_all({b"/typed/a": b"checked", b"/typed/c": b"stays"})
    tab.open("/c/local/keys?prefix=/typed/")
    page.get_by_label("Select /typed/a").check()
    page.locator("details.command summary").click()
    page.locator("details.command").get_by_label("curl", exact=True).check()
    page.locator(".view-options summary").click()
    page.locator("[name=read]").select_option("serializable")
    field = page.locator("#rev")
    field.fill("10 min")
    field.evaluate("field => field.setSelectionRange(1, 4)")
    # Stale markup, so that the fields are updated and not skipped as equal.
    page.evaluate("document.querySelectorAll('#pane *').forEach(each => each.dataset.stale = '')")
    keys.delete(b"/typed/a")
    keys.put(b"/typed/b", b"takes the first row")
    expect(page.locator(".keys td.value")).to_have_text(["takes the first row", "stays"])
    expect(page.locator(".keys tbody :checked")).to_have_count(0)
    expect(page.locator("#pane details[open]")).to_have_count(2)
    expect(page.locator("details.command :checked")).to_have_value("curl")
    expect(page.locator("[name=read]")).to_have_value("serializable")
    expect(field).to_be_focused()
    expect(field).to_have_value("10 min")
    assert field.evaluate("field => [field.selectionStart, field.selectionEnd]") == [1, 4]


def test_tree_update_keeps_open_folders_focus_and_scroll_position(tab: Visit, keys: Store) -> None:
    page, tree = tab.page, tab.page.locator("#tree")
    tab.open("/c/local/key?key=/tree/wide/129/v")  # not on the first page of its folder
    wait_for_tree(page)
    row(page, "090/").locator(".tw").click()
    expect(row(page, "v")).to_have_count(2)
    top = tree.evaluate("tree => tree.scrollTop")
    keys.put(b"/tree/wide/090/w", b"v")
    expect(row(page, "w")).to_be_visible()
    keys.delete(b"/tree/wide/090/w")
    expect(row(page, "w")).to_have_count(0)
    expect(row(page, "090/")).to_be_focused()
    expect(row(page, "090/")).to_have_attribute("aria-expanded", "true")
    expect(row(page, "v").last).to_have_attribute("aria-current", "true")
    expect(tree).to_have_js_property("scrollTop", top)


@pytest.mark.parametrize(
    "link", ["#tree [data-path='/again/b'] > a", "#listing tr[id] th a:has-text('b')"]
)
def test_key_that_is_created_again_gets_its_focus_back(tab: Visit, keys: Store, link: str) -> None:
    keys.put_all({b"/again/a": b"v", b"/again/b": b"v"})
    tab.open("/c/local/keys?prefix=/again/")
    wait_for_tree(tab.page)
    tab.page.locator(link).focus()
    keys.delete(b"/again/b")
    expect(tab.page.locator(link)).to_have_count(0)
    keys.put(b"/again/b", b"v")
    expect(tab.page.locator(link)).to_be_focused()


def test_open_key_follows_writes_and_says_when_it_cannot(tab: Visit, keys: Store) -> None:
    page = tab.page
    keys.put(b"/followed", b"one")
    tab.open("/c/local/key?key=/followed")
    keys.put(b"/followed", b"two")
    expect(page.locator("pre.value")).to_have_text("two")
    keys.delete(b"/followed")
    expect_state(page, "not-found")
    keys.put(b"/followed", b"three")
    expect(page.locator("pre.value")).to_have_text("three")
    page.route(re.compile("/revisions"), lambda route: route.fulfill(json={"failure": "down"}))
    expect(page.locator("#stalled")).to_contain_text("Not updating since")
    page.unroute_all()
    expect(page.locator("#stalled")).to_be_empty()


def test_edit_is_told_about_a_change_and_keeps_its_text(tab: Visit, keys: Store) -> None:
    page = tab.page
    keys.put(b"/edited", b"one")
    tab.open("/c/local/key/edit?key=/edited")
    tab.write_value("mine")
    expect(page.locator("[data-state=changed-meanwhile]")).to_be_hidden()
    keys.put(b"/edited", b"theirs")
    expect_state(page, "changed-meanwhile")
    expect(page.locator(".cm-content")).to_have_text("mine")
    expect(page.locator(".cm-content")).to_be_focused()


def test_key_with_a_very_long_name_is_opened_and_saved(tab: Visit, keys: Store) -> None:
    page, name = tab.page, b"/long/" + b"k" * 15_000
    keys.put(name, b"one")
    tab.open("/c/local/key/edit?key=" + name.decode())
    tab.write_value("two")
    page.get_by_role("button", name="Review change").click()
    page.locator("button[value=put]").click()
    expect(page.locator("pre.value")).to_have_text("two")
    keys.delete(name)


def test_long_name_is_shown_completely_in_half_a_screen(tab: Visit, keys: Store) -> None:
    name = b"/pods/kube-system/kube-apiserver-ip-10-0-143-201.eu-central-1.compute.internal"
    keys.put(name, b"one")
    tab.page.set_viewport_size({"width": 960, "height": 800})
    tab.open("/c/local/keys?prefix=/pods/")
    is_whole = "box => box.scrollWidth <= box.clientWidth && box.scrollHeight <= box.clientHeight"
    assert tab.page.locator(".keys .name").evaluate(is_whole)
    keys.delete(name)


def test_tree_works_with_the_keyboard(tab: Visit, keys: Store) -> None:
    page = tab.page
    tab.open("/c/local/keys?prefix=/tree/")
    focused = page.locator("#tree :focus")
    wait_for_tree(page)
    row(page, "/tree/").focus()
    page.keyboard.press("ArrowDown")
    expect(focused).to_contain_text("<script>")
    page.keyboard.press("End")
    page.keyboard.press("Home")
    expect(page.get_by_role("treeitem").first).to_be_focused()
    row(page, "/tree/").focus()
    page.keyboard.press("w")  # type-ahead
    expect(focused).to_contain_text("wide/")
    page.keyboard.press("ArrowRight")
    expect(row(page, "000/")).to_be_visible()
    page.keyboard.press("ArrowRight")
    expect(focused).to_contain_text("000/")
    page.keyboard.press("ArrowLeft")
    expect(focused).to_contain_text("wide/")
    page.keyboard.press("ArrowLeft")
    expect(row(page, "000/")).to_be_hidden()
    page.keyboard.press("z")
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_be_focused()
    expect(page.locator("h1")).to_have_text("/tree/z")
    tab.press("e")  # page shortcuts work again outside the tree
    expect(page.locator(".cm-content")).to_have_text("last")


def test_more_link_in_the_key_tree_loads_the_rest_of_a_large_folder(
    tab: Visit, keys: Store
) -> None:
    page = tab.page
    tab.open("/c/local/keys?prefix=/tree/wide/")
    more = page.get_by_role("treeitem", name="more…")
    expect(more).to_be_visible()
    folders = page.locator("li[data-path='/tree/wide/'] li .folder")
    assert 0 < folders.count() < 130
    more.focus()
    page.keyboard.press("Enter")
    expect(row(page, "129/")).to_be_visible()
    expect(more).to_have_count(0)
    expect(folders).to_have_count(130)


def test_open_key_of_a_later_page_stays_in_order_in_the_tree(tab: Visit, served_store) -> None:
    names = [b"/long/%03d" % number for number in range(250)]
    for start in (0, 125):
        served_store.put_all(dict.fromkeys(names[start : start + 125], b"v"))
    tab.open("/c/local/key?key=/long/240")
    leaves = tab.page.locator("li[data-path='/long/'] li .nm")
    for count in (100, 200):
        expect(leaves).to_have_text([f"{number:03}" for number in [*range(count), 240]])
        tab.page.locator("li[data-path='/long/'] [data-more]").click()
    expect(leaves).to_have_text([f"{number:03}" for number in range(250)])


def test_value_panel_next_to_search_results_follows_its_key(tab: Visit, served_store) -> None:
    served_store.put(b"/found/once", b"first")
    tab.open("/c/local/keys/search?q=found/once")
    tab.page.keyboard.press("ArrowDown")
    panel = tab.page.locator("#peek")
    expect(panel).to_contain_text("first")
    served_store.put(b"/found/once", b"second")
    expect(panel).to_contain_text("second")
    served_store.delete(b"/found/once")
    expect(panel).to_contain_text("has been deleted")


def test_user_can_select_an_earlier_revision_in_the_display_options(
    tab: Visit, keys: Store
) -> None:
    page = tab.page
    old = keys.put(b"/tree/moving", b"before")
    keys.put(b"/tree/moving", b"after")
    tab.open("/c/local/key?key=/tree/moving")
    page.locator(".view-options summary").click()
    page.get_by_label("As of revision").fill(str(old))
    page.get_by_role("button", name="Apply").click()
    expect(page.locator("pre.value")).to_have_text("before")
    expect(page.get_by_role("button", name="Edit")).to_be_disabled()
    row(page, "z").click()
    expect(page.locator("h1")).to_have_text("/tree/z")
    expect(page).to_have_url(re.compile(f"rev={old}"))
    page.get_by_role("link", name="Back to the latest").click()
    expect(page).not_to_have_url(re.compile("rev="))
    keys.delete(b"/tree/moving")


def test_phone_shows_either_the_key_tree_or_the_key_but_not_both(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
    keys: Store,
) -> None:
    phone = {"width": 390, "height": 844}
    with visit(chromium, served.base, storage_state=signed_in, viewport=phone) as tab:
        page = tab.page
        tab.open("/c/local/keys?prefix=/tree/")
        expect(page.locator("#listing")).to_be_hidden()
        row(page, "z").click()
        expect(page.locator("h1")).to_have_text("/tree/z")
        expect(page.get_by_role("tree")).to_be_hidden()
        page.locator(".back a").click()
        expect(page.get_by_role("tree")).to_be_visible()
        page.get_by_role("link", name="List", exact=True).click()
        expect(page.locator("#listing")).to_be_visible()
        expect(page.get_by_role("tree")).to_be_hidden()
        tab.assert_no_errors()


def test_folders_are_links_without_javascript(
    chromium: Browser,
    served: ServeProcess,
    signed_in,
    keys: Store,
) -> None:
    with visit(chromium, served.base, storage_state=signed_in, java_script_enabled=False) as tab:
        page = tab.page
        tab.open("/c/local/keys?prefix=/tree/")
        row(page, "a/").click()
        row(page, "deep/").click()
        row(page, "y").click()
        expect(page.locator("pre.value")).to_have_text("why")
        page.get_by_role("link", name="Open the folder /tree/a/deep/").click()
        expect(row(page, "x")).to_be_visible()
        tab.open("/c/local/keys?prefix=/tree/wide/")
        page.get_by_role("treeitem", name="more…").click()
        expect(row(page, "129/")).to_be_visible()


def test_search_runs_to_the_end_and_can_be_stopped(tab: Visit, keys: Store) -> None:
    if not keys.get(b"/many/20999"):
        for start in range(0, 21_000, 100):
            keys.put_all({b"/many/%05d" % n: b"v" for n in range(start, start + 100)})
    page = tab.page
    # Playwright can lose a route that is added during a navigation.
    page.route(re.compile("after="), lambda route: None)  # the second step never ends
    tab.open("/c/local/keys?prefix=/many/")
    tab.press("s")
    expect_state(page, "not-started")
    tab.settle()
    page.get_by_role("searchbox").fill("/m*/*0999")
    page.get_by_role("button", name="Stop").click()
    expect_state(page, "stopped")
    # Steps also have a time limit, so a busy machine scans fewer keys.
    expect(page.locator(".scan-line")).to_contain_text(re.compile(r"in \d+ of 21000"))
    tab.assert_accessible()
    page.unroute_all()
    page.get_by_role("button", name="Continue").click()
    expect(page.locator(".scan-line")).to_contain_text("in 21000 keys")
    expect(page.locator(".scan-line")).to_contain_text("13 matches")
    expect(page.locator("#scan-rows tr")).to_have_count(13)
    expect(page.locator("#scan-run")).to_have_count(0)


def test_arrow_keys_step_through_matches_and_the_tree_and_show_values(
    tab: Visit, keys: Store
) -> None:
    page = tab.page
    keys.put_all({b"/steps/a": b"first", b"/steps/b": b"second", b"/steps/password": b"hunter2"})
    tab.open("/c/local/keys")
    page.get_by_role("searchbox").fill("STEPS/")
    expect(page.locator("#scan-rows tr")).to_have_count(3)
    tab.press("ArrowDown", "ArrowDown")
    expect(page.locator("#peek pre")).to_have_text("second")
    tab.press("ArrowDown")
    expect(page.locator("#peek h2")).to_have_text("/steps/password")
    expect(page.locator("#peek")).not_to_contain_text("hunter2")
    tab.assert_accessible()
    tab.press("Enter")
    expect(row(page, "password")).to_have_attribute("aria-current", "true")
    for value in ("second", "first"):
        tab.press("ArrowUp")
        expect(page.locator("pre.value")).to_have_text(value)
    page.go_back()  # steps add nothing to the browser's history
    expect(page.locator("#scan-rows tr")).to_have_count(3)


def test_user_can_rename_and_duplicate_a_key(tab: Visit, keys: Store) -> None:
    page = tab.page
    keys.put(b"/named/one", b"v")
    tab.open("/c/local/key?key=/named/one")
    page.locator("summary[aria-label='More for this key']").click()
    page.get_by_role("link", name="Duplicate key").click()
    page.get_by_label("New name").fill("/named/two")
    page.get_by_role("button", name="Duplicate key").click()
    expect(page.locator("h1")).to_have_text("/named/two")
    page.get_by_role("button", name="Undo").click()
    expect(page.locator(".toast").last).to_contain_text("Undone")
    expect(page.locator("h1")).to_have_text("/named/")
    assert keys.get(b"/named/two") is None
    tab.open("/c/local/key/rename?key=/named/one")
    page.get_by_label("New name").fill("/named/three")
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text("/named/three")
    assert keys.get(b"/named/one") is None


def test_key_range_is_deleted_after_a_preview_and_then_restored(tab: Visit, keys: Store) -> None:
    page = tab.page
    for number in range(3):
        keys.put(b"/range/%d" % number, b"v")
    tab.open("/c/local/keys?prefix=/range/")
    page.locator("summary[aria-label='More for these keys']").click()
    page.get_by_role("link", name="Delete these keys").click()
    expect_facts(page, delete=3)
    expect(page.get_by_role("link", name="Cancel")).to_be_focused()
    tab.assert_accessible()
    page.get_by_role("button", name="Delete 3 keys").click()
    expect(page.locator("h1")).to_contain_text("Deleted 3 keys")
    tab.assert_accessible()
    assert keys.get(b"/range/1") is None
    page.get_by_role("link", name="Undo").click()
    expect_facts(page, create=3)
    page.get_by_role("button", name="Create 3 keys").click()
    expect_job(page)
    tab.assert_accessible()
    assert keys.get(b"/range/1").value == b"v"


def test_exported_file_can_be_imported(tab: Visit, keys: Store) -> None:
    """Uses the real ASGI server, where the export is streamed from a thread."""
    page = tab.page
    for number in range(450):
        keys.put(b"/out/%03d\xff" % number, b"\x00\xff")
    tab.open("/c/local/keys?prefix=/out/")
    page.locator("summary[aria-label='More for these keys']").click()
    with page.expect_download() as download:
        page.get_by_role("link", name="Export as NDJSON").click()
    path = download.value.path()
    assert path.read_bytes().count(b"\n") == 450
    keys.delete(b"/out/007\xff")
    keys.put(b"/out/008\xff", b"other")
    tab.open("/c/local/keys/import")
    page.get_by_label("File", exact=True).set_input_files(path)
    page.get_by_role("button", name="Preview").click()
    expect_facts(page, create=1, change=1, same=448)
    tab.assert_accessible()
    page.get_by_role("button", name="Create 1 and change 1 key").click()
    expect_job(page)
    assert keys.get(b"/out/007\xff").value == keys.get(b"/out/008\xff").value == b"\x00\xff"
