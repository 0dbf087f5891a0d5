"""Every page of the URL configuration in a real browser: both themes, a phone's width, zero
violations of accessibility or policy, zero script errors.

A route that needs nothing but its cluster is here by itself. One that is about an object has its
addresses in OBJECTS; a new one without fails, so that no page is left out.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest
from django.urls import NoReverseMatch, reverse
from playwright.sync_api import Browser, expect

from kvserver.proto import auth_pb2
from tests.console.support.browser import Visit, expect_job, visit
from tests.console.support.routes import OBJECTS, REFUSED, ROUTES, SCRIPT, rule_of
from tests.console.support.serving import ServeProcess
from tests.console.support.store import Store
from tests.support.auth import AuthAdmin

pytestmark = pytest.mark.processes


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
    hands = AuthAdmin(served_store.client)
    hands.role("readers", (auth_pb2.Permission.READ, b"/app/", b"/app0"))
    hands.user("ada")
    found = {"revision": str(served_store.get(b"/app/config").mod_revision)}
    found["lease"] = f"{served_store.get(b'/app/leased').lease:x}"
    with visit(chromium, served.base, storage_state=signed_in) as one:
        one.open("/c/local/maintenance")
        one.page.get_by_role("link", name=re.compile("^Defragment (?!all)")).click()
        found["member"] = named(one, "member=")
        one.page.get_by_role("button", name=re.compile("^Defragment ")).click()
        expect_job(one.page)
        found["job"] = one.page.url.rpartition("/")[2]
        found["key_job"] = import_hostile(one)
        one.open("/c/local/maintenance/snapshots")
        one.page.get_by_role("button", name="Save a snapshot now").click()
        expect_job(one.page)
        one.open("/c/local/maintenance/snapshots")
        one.page.get_by_role("link", name="Look into the snapshot").first.click()
        found["file"] = named(one, "file=")
        one.page.get_by_role("button", name="Open the snapshot").click()
        expect_job(one.page)
        one.open("/c/local/maintenance/snapshots")
        saved = next(served.data_dir.glob(f"snapshots/*/{found['file']}"))
        one.page.get_by_label("File").set_input_files(saved)
        one.page.get_by_role("button", name="Open the backup").click()
        expect_job(one.page)
        one.page.get_by_role("link", name="Look into it").click()
        found["upload"] = named(one, "browse?file=")
    return found


def named(one: Visit, before: str) -> str:
    """The end of the URL after a click."""
    expect(one.page).to_have_url(re.compile(re.escape(before)))
    return one.page.url.rpartition(before)[2]


def import_hostile(one: Visit) -> str:
    """An import of hostile keys from a file with such a name: the job whose page shows both."""
    entry = {"key": SCRIPT, "value_base64": "/w=="}
    file = {"name": SCRIPT.rpartition("/")[2], "mimeType": "", "buffer": json.dumps(entry).encode()}
    one.open("/c/local/keys/import")
    one.page.get_by_label("File", exact=True).set_input_files(file)
    one.page.get_by_role("button", name="Compare with the cluster").click()
    one.page.get_by_role("button", name="Import keys").click()
    expect_job(one.page)
    return one.page.url.rpartition("/")[2]


@pytest.fixture(scope="module")
def admin(chromium: Browser, served: ServeProcess, signed_in) -> Iterator[Visit]:
    """One tab for all pages, so that the browser loads and compiles scripts and styles once."""
    with visit(chromium, served.base, storage_state=signed_in) as one:
        yield one


@pytest.fixture(scope="module")
def anonymous(chromium: Browser, served: ServeProcess) -> Iterator[Visit]:
    with visit(chromium, served.base) as one:
        yield one


@pytest.mark.parametrize("name", [name for name in GET_ROUTES if not name.startswith("sso_")])
def test_every_page_is_accessible_in_both_themes_and_fits_a_phone(
    name: str, admin: Visit, anonymous: Visit, objects: dict[str, str]
) -> None:
    one = anonymous if name == "login" else admin
    one.errors.clear()
    for address in addresses(name):
        path = address.format(**objects)
        answer = one.page.request.get(one.base + path)
        assert answer.status == REFUSED.get(name, 200), path
        if "<!doctype html" in answer.text()[:100]:  # no fragment, no download
            sweep(one, path, is_refused=name in REFUSED)


def sweep(one: Visit, path: str, *, is_refused: bool) -> None:
    one.open(path)
    # Collapsed parts are checked too; menus of the frame would cover each other.
    one.page.evaluate("document.querySelectorAll('main details').forEach(d => { d.open = true })")
    one.assert_accessible_in_all_layouts()
    assert [text for text in one.errors if not (is_refused and "400" in text)] == [], path
    assert one.page.title() != "owned"
