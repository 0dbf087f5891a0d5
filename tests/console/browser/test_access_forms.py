"""Forms for connections, users and roles whose page outlives the state that it shows."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.console.support.browser import Visit, expect_state, expect_success
from tests.console.support.store import Store

pytestmark = pytest.mark.system("console")


def test_connection_test_result_lasts_only_while_it_is_true(tab: Visit) -> None:
    page = tab.page
    tab.open("/clusters/local")
    tab.settle()
    test = page.get_by_role("button", name="Test connection")
    test.click()
    expect_state(page, "works")
    page.get_by_label("Name", exact=True).fill("renamed")
    expect(page.locator("#probe")).to_be_empty()

    test.click()
    expect_state(page, "works")
    page.route("**/clusters/local", lambda route: route.abort())
    test.click()
    expect(page.locator("#probe").get_by_role("alert")).to_contain_text("Not tested")
    expect(page.locator("[data-state=works]")).to_have_count(0)
    tab.ignore_errors("ERR_FAILED|htmx:sendError")


def test_team_form_keeps_its_input_while_the_connection_is_edited(tab: Visit) -> None:
    page = tab.page
    tab.open("/c/local/roles/team")
    tab.settle()
    page.fill("#name", "pay")
    page.fill("#key", "/pay/")
    page.fill("#users", "bea")
    expect(page.locator("#steps")).to_contain_text("bea")
    page.get_by_role("link", name="edit the connection").click()
    page.get_by_role("button", name="Save connection").click()
    expect(page.locator("#users")).to_have_value("bea")
    expect(page.locator("#key")).to_have_value("/pay/")


def test_finished_confirmation_leads_back_in_a_dialog_and_after_back(
    tab: Visit, served_store: Store
) -> None:
    client = served_store.client
    client.add_user("amy", None)
    client.add_role("app")
    client.grant_role("amy", "app")
    page = tab.page
    notice = page.locator(".toast.info")
    tab.open("/c/local/user?name=amy")
    tab.settle()
    client.revoke_role("amy", "app")
    page.get_by_role("link", name="Revoke app").click()
    expect(notice).to_contain_text("amy doesn't have the role app")

    page.get_by_role("link", name="Delete user…").click()
    page.get_by_role("button", name="Delete user").click()
    expect_success(page, "Deleted user amy")
    page.go_back()
    expect(notice).to_contain_text("The user amy doesn't exist")
