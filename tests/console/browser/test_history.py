"""The history pages in a real browser: comparing and restoring versions."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from kvserver.proto import rpc_pb2
from tests.console.support.browser import Visit, visit
from tests.console.support.store import CALL_SECONDS_MAX, Store

pytestmark = pytest.mark.system("console")

KEY = b"/history/<b>key"


@pytest.fixture(scope="module")
def versions(served_store: Store) -> list[int]:
    revisions = [served_store.put(KEY, b"line one\nline %d\n" % number) for number in range(3)]
    served_store.put(b"/history/gone", b"bye\n")
    served_store.delete(b"/history/gone")
    return revisions


def test_user_can_compare_two_versions_of_a_key_with_the_mouse(tab: Visit, versions) -> None:
    tab.open("/c/local/key?key=/history/<b>key")
    page = tab.page
    page.locator(".tabs").get_by_role("link", name="History").click()
    page.get_by_label(f"Compare from revision {versions[0]}").check()
    page.get_by_role("button", name="Compare versions").click()
    expect(page.locator(".diff .del")).to_have_text("−line 0")
    expect(page.locator(".diff .add")).to_have_text("+line 2")
    tab.assert_accessible_in_all_layouts()


def test_user_can_restore_an_old_version_by_keyboard_and_undo_the_restore(
    tab: Visit, served_store, versions
) -> None:
    tab.open("/c/local/key?key=/history/<b>key")
    page = tab.page
    tab.press("h")
    expect(page).to_have_url(re.compile("key/history"))
    page.get_by_label(f"Restore revision {versions[0]}").focus()
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Restore version 1")).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.locator("#toasts")).to_contain_text("Restored /history/<b>key")
    assert served_store.get(KEY).value == b"line one\nline 0\n"
    page.get_by_role("button", name="Undo").click()
    expect(page.locator("#toasts")).to_contain_text("Undone")
    assert served_store.get(KEY).value == b"line one\nline 2\n"


def test_version_chosen_under_to_stays_chosen_on_the_next_page(tab: Visit, served_store) -> None:
    written = [served_store.put(b"/paged/key", b"%d" % number) for number in range(60)]
    tab.open("/c/local/key/history?key=/paged/key")
    tab.page.get_by_label(f"Compare to revision {written[55]}", exact=True).check()
    tab.page.get_by_role("link", name="Earlier versions").click()
    tab.page.get_by_label(f"Compare from revision {written[2]}", exact=True).check()
    tab.page.get_by_role("button", name="Compare versions").click()
    expect(tab.page.locator("#compare .what-changed")).to_have_text("2 → 55")


def test_user_can_find_and_restore_a_deleted_key(tab: Visit, served_store, versions) -> None:
    tab.open("/c/local/keys")
    page = tab.page
    tab.chord("g", "h")
    expect(page).to_have_url(re.compile("/history$"))
    page.get_by_role("link", name="Deleted keys").click()
    expect(page.locator("table.deleted")).to_be_visible()
    tab.assert_accessible_in_all_layouts()
    page.get_by_label("Restore /history/gone").click()
    page.get_by_role("button", name="Restore version 1").click()
    expect(page.locator("#toasts")).to_contain_text("Restored /history/gone")
    assert served_store.get(b"/history/gone").value == b"bye\n"


def test_bracket_keys_open_the_previous_and_next_revision(tab: Visit, versions) -> None:
    tab.open(f"/c/local/revision/{versions[1]}")
    page = tab.page
    tab.press("[")
    expect(page).to_have_url(re.compile(f"/revision/{versions[0]}$"))
    tab.press("]")
    expect(page).to_have_url(re.compile(f"/revision/{versions[1]}$"))


def test_emptied_folder_offers_to_restore_its_keys(tab: Visit, served_store: Store) -> None:
    lease = served_store.grant_lease(600)
    for name in (b"a", b"b", b"c"):
        served_store.put(b"/emptied/" + name, name, lease)
    request = rpc_pb2.LeaseRevokeRequest(ID=lease)
    served_store.client.write(lambda stubs: stubs.lease.LeaseRevoke, request, CALL_SECONDS_MAX)
    tab.open("/c/local/history?prefix=/emptied/")
    tab.assert_accessible_in_all_layouts()
    tab.open("/c/local/keys?prefix=/emptied/")
    offer = tab.page.get_by_role("link", name="Restore them")
    expect(offer).to_be_visible()
    revision = served_store.put(b"/unrelated", b"v")
    expect(tab.page.locator(f"#live[data-seen='{revision}']")).to_be_attached()
    offer.click()
    tab.page.get_by_role("button", name="Include").click()
    tab.page.get_by_role("button", name="Create 3 keys").click()
    expect(tab.page.locator("#job")).to_have_attribute("data-state", "done")
    assert served_store.get(b"/emptied/c").value == b"c"


def test_watch_shows_times_in_the_browsers_zone_or_in_utc(
    chromium, served, signed_in, served_store: Store
) -> None:
    with visit(chromium, served.base, storage_state=signed_in, timezone_id="Asia/Tokyo") as tab:
        tab.open("/c/local/leases")  # the first page reports the zone
        tab.open("/c/local/watch?prefix=/zone/")
        served_store.put(b"/zone/a", b"v")
        when = tab.page.locator("#watch-rows .when")
        expect(when).to_have_attribute("title", re.compile(" JST,"))
        tab.page.locator("summary.who").click()
        tab.page.get_by_role("button", name="Show times in UTC").click()
        expect(when).to_have_attribute("title", re.compile(" UTC,"))


@pytest.mark.parametrize("value", ['{"الحد": %d}', "מחיר %d שקל", '{"a": "مرحبا%d"}'])
def test_old_value_is_left_of_the_new_one_in_right_to_left_text(
    tab: Visit, served_store, value: str
) -> None:
    for number in (250, 900):
        served_store.put(b"/bidi/key", (value % number).encode())
    tab.open("/c/local/history?prefix=/bidi/")
    old, new = (tab.page.locator(f"main {tag}:not(.alone)").first for tag in ("del", "ins"))
    expect(old).to_contain_text("250")
    assert old.bounding_box()["x"] < new.bounding_box()["x"]
