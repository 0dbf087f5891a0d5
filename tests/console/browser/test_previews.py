"""The preview of a change to many keys in a browser."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.console.support.browser import Visit, expect_job

pytestmark = pytest.mark.system("console")


def test_enter_filters_in_the_filter_and_applies_in_the_name_of_the_cluster(
    tab: Visit, served_store
) -> None:
    page = tab.page
    tab.open("/clusters/local")
    name = page.get_by_label("Name", exact=True).input_value()
    page.get_by_label("Environment", exact=True).select_option("production")
    page.get_by_role("button", name="Save connection").click()
    expect(page.locator(".toast.success")).to_be_visible()
    served_store.put_all({b"/enter/a": b"1", b"/enter/b": b"2"})
    tab.open("/c/local/keys/delete?prefix=/enter/")
    page.locator("#confirm").fill(name)
    page.get_by_label("Filter by name").fill("/a")
    page.keyboard.press("Enter")
    expect(page.locator("[data-key]")).to_have_text(["/enter/a"])
    assert served_store.get(b"/enter/a")
    page.locator("#confirm").fill(name)
    page.keyboard.press("Enter")
    expect_job(page)
    assert served_store.get(b"/enter/a") is None
