"""Leases in a real browser: grant, keep alive, revoke, by mouse and by keyboard."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from tests.console.support.browser import Visit, expect_state, expect_success
from tests.console.support.store import Store

pytestmark = pytest.mark.system("console")

LEASE = 0x77


@pytest.fixture(scope="module")
def lease(served_store: Store) -> int:
    served_store.grant_lease(3000, LEASE)
    served_store.put(b"/leased/<i>key", b"v", LEASE)
    return LEASE


def test_lease_is_granted_renewed_and_revoked_with_shortcuts(
    tab: Visit, served_store: Store
) -> None:
    tab.open("/c/local/keys")
    page = tab.page
    tab.chord("g", "l")
    expect(page).to_have_url(re.compile("/leases$"))
    tab.press("n")
    expect(page.get_by_label("Time to live")).to_be_focused()
    page.keyboard.press("Control+A")
    page.keyboard.type("900")
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile("/lease/[0-9a-f]+$"))
    lease = int(page.url.rsplit("/", 1)[1], 16)
    served_store.put(b"/leased/by-keyboard", b"v", lease)
    tab.press("r")
    expect_success(page, "900 s")
    page.get_by_role("link", name="Revoke lease…").focus()
    tab.press("Enter")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("/leased/by-keyboard")
    expect(dialog.get_by_role("link", name="Cancel")).to_be_focused()
    tab.assert_accessible()
    page.keyboard.press("Escape")
    expect(dialog).to_be_hidden()
    assert served_store.get(b"/leased/by-keyboard") is not None
    page.get_by_role("link", name="Revoke lease…").click()
    dialog.get_by_role("button", name="Revoke lease").click()
    expect_success(page, "1 key")
    assert served_store.get(b"/leased/by-keyboard") is None


def test_open_lease_page_follows_the_lease_until_it_ends(tab: Visit, served_store, lease) -> None:
    tab.open("/c/local/lease/77")
    remaining = tab.page.locator("dl.meta dd").first
    expect(remaining).not_to_have_text(remaining.inner_text())
    served_store.client.revoke_lease(lease)
    expect_state(tab.page, "not-found")
