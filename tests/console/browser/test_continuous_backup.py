"""A continuous backup in the console as `manage.py serve` runs it."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.console.support.browser import Visit, expect_state, expect_success
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.system("console")


def test_deleted_key_is_found_in_the_continuous_backup(tab: Visit, served, served_store) -> None:
    page = tab.page
    served_store.put(b"/continuous/lock", b"", served_store.grant_lease(600))
    revision = served_store.put(b"/continuous/key", b"v")
    tab.open("/c/local/maintenance/snapshots")
    page.get_by_label("Back up continuously").check()
    page.get_by_role("button", name="Save settings").click()
    expect_success(page, "Continuous backup is on")
    expect_state(page, "continuous-on")  # without a reload
    expect(page.locator("#periods")).to_contain_text("Recorded")
    tab.assert_accessible_in_all_layouts()
    served_store.delete(b"/continuous/key")
    served_store.delete(b"/continuous/lock")
    page.get_by_label("Restore keys under").fill("/continuous/")
    page.get_by_label("Snapshots to keep").fill("3")
    page.get_by_label("As of time or revision").fill(str(revision))
    # A refresh keeps what was typed, and the focus.
    until = page.locator("#continuous .lead")
    expect(until).not_to_have_text(until.inner_text())
    expect(page.get_by_label("Snapshots to keep")).to_have_value("3")
    expect(page.get_by_label("As of time or revision")).to_be_focused()
    page.get_by_role("button", name="Restore keys…").click()
    expect(page.locator("#apply")).to_have_text("Create 1 key")
    tab.assert_accessible_in_all_layouts()
    tab.open("/c/local/members/recovery?restore")
    expect(page.locator("#download-1")).to_contain_text("kvctl backup download")
    tab.assert_accessible_in_all_layouts()


def test_history_continues_in_the_backup_and_restores_from_it(
    tab: Visit, served, served_store
) -> None:
    page = tab.page
    tab.open("/c/local/maintenance/snapshots")
    page.get_by_label("Back up continuously").check()
    page.get_by_role("button", name="Save settings").click()
    expect_state(page, "continuous-on")
    served_store.put(b"/older/db", b'{"host": "db1", "pool": 5}')
    served_store.put(b"/older/db", b'{"host": "db2", "pool": 5}')
    served_store.delete(b"/older/db")

    def is_stored() -> bool:
        tab.open("/c/local/history/backup?prefix=/older/")
        return page.locator(".timeline > li").count() == 3

    wait_until(is_stored, 60, "the backup has the changes")
    served_store.client.compact(served_store.revision())
    tab.open("/c/local/history?prefix=/older/")
    page.get_by_role("link", name="View older changes in the backup").click()
    expect(page.locator(".timeline ins")).to_contain_text("db2")
    tab.assert_accessible_in_all_layouts()
    page.locator(".change-title a").first.click()
    expect(page.locator(".diff")).to_contain_text("db2")
    tab.assert_accessible_in_all_layouts()
    page.get_by_role("link", name="Restore it…").click()
    expect(page.locator("#apply")).to_have_text("Create 1 key")
