"""Maintenance of one member in a real browser."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect

from kvserver.client import Client, ClientConfig, Endpoint
from tests.console.support.browser import Visit, expect_job, expect_state, sign_in, visit
from tests.console.support.serving import ServeProcess
from tests.console.support.store import Store
from tests.support.members.servers import KEYDECK, program


@pytest.fixture(scope="module")
def served(tmp_path_factory) -> Iterator[ServeProcess]:
    console = ServeProcess(tmp_path_factory.mktemp("kept") / "data", member=program(KEYDECK))
    console.start()
    yield console
    console.stop()


@pytest.fixture(scope="module")
def served_store(served: ServeProcess) -> Iterator[Store]:
    client = Client(ClientConfig((Endpoint.parse(served.client_url),)))
    store = Store(client)
    for i in range(40):
        revision = store.put(b"/fill", bytes(20_000 + i))
    store.compact(revision)
    yield store
    client.close()


@pytest.fixture(scope="module")
def signed_in(chromium: Browser, served: ServeProcess, served_store: Store) -> dict[str, object]:
    return sign_in(chromium, served.base, served.password or "")


def test_defragmentation_by_mouse_shows_the_new_size(tab: Visit) -> None:
    page = tab.page
    tab.open("/c/local")
    page.get_by_role("link", name="Maintenance").click()
    expect(page.locator("h1")).to_have_text("Maintenance")
    page.get_by_role("link", name=re.compile("^Defragment only")).click()
    expect(page.get_by_role("link", name="Cancel")).to_be_focused()
    page.get_by_role("button", name=re.compile("^Defragment ")).click()
    expect(page).to_have_url(re.compile(r"/maintenance/jobs/\d+$"))
    expect_job(page)
    expect(page.locator('#job [data-label="After"]')).to_contain_text(re.compile("[KM]iB"))


def test_hash_comparison_reports_ok_for_a_single_member_cluster(tab: Visit) -> None:
    tab.open("/c/local/maintenance")
    tab.page.get_by_role("link", name="Compare hashes").click()
    tab.page.get_by_role("button", name="Compare now").click()
    expect_state(tab.page, "ok")


def test_defragmentation_starts_without_scripts(
    chromium: Browser, served: ServeProcess, signed_in
) -> None:
    with visit(chromium, served.base, storage_state=signed_in, java_script_enabled=False) as tab:
        tab.open("/c/local/maintenance")
        tab.page.get_by_role("link", name=re.compile("^Defragment only")).click()
        tab.page.get_by_role("button", name=re.compile("^Defragment ")).click()
        expect(tab.page).to_have_url(re.compile(r"/maintenance/jobs/\d+$"))
