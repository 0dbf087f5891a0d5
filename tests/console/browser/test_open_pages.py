"""Pages that stay open while keys change and time passes show the same as a reloaded copy."""

from __future__ import annotations

import re
from functools import partial

import pytest
from playwright.sync_api import Page, expect

from tests.console.support.browser import Visit
from tests.console.support.store import Store
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.system("console")

LEASE = 0x51
HIDE = "Object.defineProperty(document, 'hidden', {value: true})"


def text_of(page: Page) -> str:
    """The text of the pane and the value panel, without a lease's remaining seconds."""
    text = " ".join(" ".join(page.locator("#pane, #peek").all_inner_texts()).split())
    return re.sub(r"· \d+ s of", "· … of", text)


def open_page(tab: Visit, path: str) -> None:
    """Open a page. In a list, also open the value panel of the first key."""
    tab.open(path)
    if "prefix=" in path:
        tab.press("ArrowDown")
        expect(tab.page.locator("#peek pre")).to_be_visible()


def test_open_pages_equal_reloaded_copies(tab: Visit, served_store: Store) -> None:
    """This takes a minute, because the reloaded copies use the console's real clock."""
    served_store.put(b"/open/a", b"first", served_store.grant_lease(45, LEASE))
    served_store.put(b"/open/b", b"deleted soon")
    paths = ("/c/local/keys?prefix=/open/", "/c/local/key?key=/open/a")
    tabs = {path: Visit(tab.page.context.new_page(), tab.base) for path in paths}
    for path, opened in tabs.items():
        open_page(opened, path)
    served_store.put(b"/open/a", b"second", LEASE)
    served_store.delete(b"/open/b")

    def has_minute_passed() -> bool:
        served_store.client.renew_lease(LEASE)
        tab.open(paths[1])
        return "min ago" in text_of(tab.page)

    def is_same(path: str) -> bool:
        served_store.client.renew_lease(LEASE)
        open_page(tab, path)
        return text_of(tabs[path].page) == text_of(tab.page)

    wait_until(has_minute_passed, 120, "the change is a minute old", 2)
    for path in paths:
        wait_until(partial(is_same, path), 30, f"{path} equals its reloaded copy", 1)
    served_store.delete(b"/open/a")
    expect(tabs[paths[0]].page.locator("#peek")).to_contain_text("has been deleted")


def test_key_page_reads_its_lease_again(tab: Visit, served_store: Store) -> None:
    lease = served_store.grant_lease(600)
    served_store.put(b"/renewed/a", b"v", lease)
    tab.open("/c/local/key?key=/renewed/a")
    remaining = tab.page.locator("#lease-time")
    remaining.evaluate("element => { element.textContent = 'outdated' }")
    expect(remaining).to_have_text(re.compile(r"\d+\smin \d\d\ss of 10\smin"))


def test_hidden_key_page_sends_no_requests(tab: Visit, served_store: Store) -> None:
    served_store.put(b"/hidden/a", b"v", served_store.grant_lease(600))
    tab.page.clock.install()
    tab.page.add_init_script(HIDE)
    tab.open("/c/local/key?key=/hidden/a")
    tab.page.wait_for_load_state("networkidle")  # the tree is loaded after the page
    tab.page.evaluate("window.urls = []; window.fetch = async (url) => urls.push(`${url}`); 0")
    tab.page.clock.run_for("02:00")
    expect(tab.page.locator(".changed")).to_contain_text("min ago")
    assert tab.page.evaluate("window.urls") == []


def test_page_is_read_again_after_an_outage(tab: Visit, served_store: Store) -> None:
    """The cluster may have been restored meanwhile, so that the same revision has other data."""
    served_store.put(b"/outage/a", b"real")
    open_page(tab, "/c/local/keys?prefix=/outage/")
    poll = re.compile("/keys/revisions")
    tab.page.route(poll, lambda route: route.fulfill(json={"failure": "It's down"}))
    expect(tab.page.locator("#stalled")).to_contain_text("It's down")
    tab.page.evaluate("""for (const part of document.querySelectorAll("#peek pre, #pane tbody td"))
      part.textContent = "lost" """)
    tab.page.unroute(poll)
    for part in ("#peek", "#pane"):
        expect(tab.page.locator(part)).not_to_contain_text("lost")


def test_going_back_to_a_form_shows_the_stored_settings(tab: Visit) -> None:
    """The form is loaded again, so it counts as current. Browsers must not fill in old values."""
    tab.open("/clusters/local")
    checkbox = tab.page.locator("[name=is_read_only]")
    checkbox.check()
    tab.open("/clusters")
    tab.page.go_back()
    expect(checkbox).not_to_be_checked()
