"""Copying selected keys and editing CRLF values in a real browser."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.console.support.browser import Visit
from tests.console.support.store import Store

pytestmark = pytest.mark.system("console")


def test_deselected_key_is_not_copied(tab: Visit, served_store: Store) -> None:
    for number in range(52):
        served_store.put(b"/staging/app%02d" % number, b'{"host": "db-staging", "pool": 5}')
    served_store.put(b"/prod/app00", b'{"host": "db-prod", "pool": 5} ')
    tab.open("/c/local/keys/copy?prefix=/staging/&target=/prod/")
    page = tab.page
    page.get_by_role("button", name="Preview", exact=True).click()
    tab.settle()
    page.get_by_role("checkbox", name="/prod/app00").uncheck()
    expect(page.locator("#apply")).to_have_text("Create 51 keys")
    expect(page.locator("#label > [data-fact=effect]")).to_have_count(1)
    expect(page.locator("[name=counted]")).to_have_count(49)
    page.get_by_role("button", name="Next").first.click()
    expect(page.get_by_role("checkbox", name="/prod/app51")).to_be_checked()
    tab.assert_accessible_in_all_layouts()
    page.get_by_role("button", name="Create 51 keys").click()
    expect(page.locator("h1")).to_have_text("Created 51 keys")


def test_crlf_survives_an_edit(tab: Visit, served_store: Store) -> None:
    served_store.put(b"/windows.ini", "host = db1  \r\nname = a\xa0b\r\n".encode())
    tab.open("/c/local/key/edit?key=/windows.ini")
    tab.write_value("host = db2\nname = a b\n")
    tab.page.get_by_role("button", name="Review change").click()
    expect(tab.page.locator(".diff .add mark").first).to_have_text("db2")
    tab.assert_accessible_in_all_layouts()
    tab.page.get_by_role("button", name="Save", exact=True).click()
    expect(tab.page.locator("#shown")).to_be_visible()
    assert tab.page.locator("#shown").text_content() == "host = db2\r\nname = a b\r\n"


def test_copy_gives_the_stored_text(tab: Visit, served_store: Store) -> None:
    page = tab.page
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    for text in "\nHost *\n", "\ufeffمی\u200cخواهم </script>\r\n", '{"a":"\\u00e9"}':
        served_store.put(b"/text", text.encode())
        tab.open("/c/local/key?key=/text")
        page.get_by_role("button", name="Copy", exact=True).first.click()
        expect(page.get_by_role("button", name="Copied")).to_be_visible()
        assert page.evaluate("navigator.clipboard.readText()") == text


def test_key_list_wraps_at_separators_and_stays_in_place(tab: Visit, served_store: Store) -> None:
    for name in "payments", "notifications":
        key = f"/company/production/eu-central/services/{name}.json"
        served_store.put(key.encode(), b'{"host": "db-production", "pool": 5}')
    served_store.put(b"/company/z_service_feature_flags_of_production_eu", b"password=hunter2")
    page = tab.page
    page.set_viewport_size({"width": 1280, "height": 800})
    tab.open("/c/local/keys?prefix=/company/")
    lines_of_last_part = """name => {
        const range = document.createRange();
        range.selectNode(name.querySelector(".dir").nextSibling);
        return range.getClientRects().length;
    }"""
    assert page.locator(".keys .name").first.evaluate(lines_of_last_part) == 1
    assert page.locator(".keys td.value").first.bounding_box()["width"] >= 240
    before = page.locator("table.keys").bounding_box()
    page.keyboard.press("ArrowDown")
    expect(page.locator(".peek pre")).to_be_visible()
    after = page.locator("table.keys").bounding_box()
    assert (after["y"], after["height"]) == (before["y"], before["height"])
    secrets_row = page.locator("#reveal").bounding_box()
    assert page.locator(".peek").bounding_box()["y"] >= secrets_row["y"] + secrets_row["height"]
