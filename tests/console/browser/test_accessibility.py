"""Checks every page in a real browser, in both themes and at several widths, for unreadable
columns, accessibility violations, Content-Security-Policy violations and script errors.

Routes that need only a cluster are found automatically. A route that refers to an object must have
URLs in OBJECTS; otherwise the test fails.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest
from django.urls import NoReverseMatch, reverse
from playwright.sync_api import Browser, expect

from kvserver.proto import auth_pb2
from tests.console.support.browser import Visit, expect_job, expect_success, visit
from tests.console.support.routes import OBJECTS, REFUSED, ROUTES, SCRIPT, rule_of
from tests.console.support.serving import ServeProcess
from tests.console.support.store import Store
from tests.support.access.clusters import AuthAdmin
from tests.support.recorded_writes import replay

pytestmark = pytest.mark.system("console")


GET_ROUTES = [name for name in ROUTES if "GET" in rule_of(name).methods]


def addresses(name: str) -> list[str]:
    if name in OBJECTS:
        return OBJECTS[name]
    for args in ([], ["local"]):
        try:
            return [reverse(name, args=args)]
        except NoReverseMatch:
            continue
    raise AssertionError(f"{name} is about an object: it needs an address in OBJECTS")


@pytest.fixture(scope="module")
def objects(
    chromium: Browser, served: ServeProcess, signed_in, served_store: Store
) -> dict[str, str]:
    """The objects that URLs refer to; created once, partly in the console."""
    auth_admin = AuthAdmin(served_store.client)
    auth_admin.role("readers", (auth_pb2.Permission.READ, b"/app/", b"/app0"))
    auth_admin.user("ada")
    ids = {"revision": str(served_store.get(b"/app/config").mod_revision)}
    ids["lease"] = f"{served_store.get(b'/app/leased').lease:x}"
    replay(served_store.client)
    with visit(chromium, served.base, storage_state=signed_in) as tab:
        tab.open(reverse("sample_data", args=["local"]))
        tab.page.get_by_role("button", name="Load sample data").click()
        expect_success(tab.page)
        tab.open("/c/local/maintenance")
        tab.page.get_by_role("link", name="Defragment only").click()
        ids["member"] = url_suffix(tab, "member=")
        tab.page.get_by_role("button", name=re.compile("^Defragment ")).click()
        expect_job(tab.page)
        ids["job"] = tab.page.url.rpartition("/")[2]
        tab.open("/c/local/maintenance/sizes")
        tab.page.get_by_role("button", name="Scan the keyspace").click()
        expect_job(tab.page)
        ids["key_job"] = import_hostile(tab)
        tab.open("/c/local/keys/delete?prefix=/app")
        ids["preview"] = url_suffix(tab, "/preview/")
        tab.open("/c/local/maintenance/snapshots")
        tab.page.get_by_role("button", name="Save a snapshot now").click()
        expect_job(tab.page)
        tab.open("/c/local/maintenance/snapshots")
        tab.page.get_by_role("link", name="Browse the snapshot").first.click()
        ids["file"] = url_suffix(tab, "file=")
        tab.page.get_by_role("button", name="Open snapshot").click()
        expect_job(tab.page)
        tab.open("/c/local/maintenance/snapshots")
        saved = next(served.data_dir.glob("snapshots/*/*/snapshots/*.db"))
        tab.page.get_by_label("File").set_input_files(saved)
        tab.page.get_by_role("button", name="Upload and open").click()
        expect_job(tab.page)
        tab.page.get_by_role("link", name="Browse", exact=True).click()
        ids["upload"] = url_suffix(tab, "browse?file=")
        tab.open(reverse("recipients"))
        tab.page.get_by_label("Name", exact=True).fill("on call")
        tab.page.get_by_label("URL", exact=True).fill("json://127.0.0.1:1")
        tab.page.get_by_role("button", name="Add recipient").click()
        tab.page.get_by_role("link", name="Remove on call").click()
        ids["recipient"] = url_suffix(tab, "remove?id=")
    return ids


def url_suffix(tab: Visit, before: str) -> str:
    """Wait until the URL contains `before`, and return the text that follows it."""
    expect(tab.page).to_have_url(re.compile(re.escape(before)))
    return tab.page.url.rpartition(before)[2]


def import_hostile(tab: Visit) -> str:
    """Import a hostile key from a file with a hostile name, and return the job's ID."""
    entry = {"key": SCRIPT, "value_base64": "/w=="}
    file = {"name": SCRIPT.rpartition("/")[2], "mimeType": "", "buffer": json.dumps(entry).encode()}
    tab.open("/c/local/keys/import")
    tab.page.get_by_label("File", exact=True).set_input_files(file)
    tab.page.get_by_role("button", name="Preview").click()
    tab.page.get_by_role("button", name="Change 1 key").click()
    expect_job(tab.page)
    return tab.page.url.rpartition("/")[2]


@pytest.fixture(scope="module")
def admin(chromium: Browser, served: ServeProcess, signed_in) -> Iterator[Visit]:
    """One tab for all pages, so that the browser loads and compiles scripts and styles once."""
    with visit(chromium, served.base, storage_state=signed_in) as tab:
        yield tab


@pytest.fixture(scope="module")
def anonymous(chromium: Browser, served: ServeProcess) -> Iterator[Visit]:
    with visit(chromium, served.base) as tab:
        yield tab


@pytest.mark.parametrize("name", [name for name in GET_ROUTES if not name.startswith("sso_")])
def test_every_page_is_accessible_in_both_themes_and_readable_at_all_widths(
    name: str, admin: Visit, anonymous: Visit, objects: dict[str, str]
) -> None:
    tab = anonymous if name == "login" else admin
    tab.errors.clear()
    for address in addresses(name):
        path = address.format(**objects)
        response = tab.page.request.get(tab.base + path)
        assert response.status == REFUSED[name] if name in REFUSED else response.ok, path
        if "<!doctype html" in response.text()[:100]:  # no fragment, no download
            check_page(tab, path, refusal=REFUSED.get(name))


def check_page(tab: Visit, path: str, *, refusal: int | None) -> None:
    tab.open(path)
    # Expand collapsed sections to check them too. Header menus stay closed, because they overlap.
    tab.page.evaluate("document.querySelectorAll('main details').forEach(d => { d.open = true })")
    tab.assert_accessible_in_all_layouts()
    tab.assert_readable_at_all_widths()
    assert [text for text in tab.errors if f"status of {refusal}" not in text] == [], path
    assert tab.page.title() != "owned"
