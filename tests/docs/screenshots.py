"""Takes the screenshots of the tutorial, the console's guide and the README: `make screenshots`.

It runs a page's examples up to the first section with a picture, and then follows the page in
Chromium. The browser has to run in the page's network, so this module is started again there.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Page, expect

from kvserver.client import Client, Put
from tests.console.support.browser import Visit, expect_job, expect_state, running_chromium, visit
from tests.docs.runner import run_page
from tests.support.members.servers import wait_until
from tests.support.programs.etcd_binaries import REPOSITORY

TUTORIAL, TOUR = "docs/tutorial.md", "docs/guides/console.md"
FIRST_SECTIONS = {TUTORIAL: "## Open the console", TOUR: "## Browse keys"}
NEW_PASSWORD = "chosen at the first sign-in"
VIEWPORT = {"width": 1200, "height": 560}
ENDPOINTS = ("127.0.0.1:2379", "127.0.0.1:2389", "127.0.0.1:2399")
SAMPLE = "/keydeck-sample/"
PAYMENTS = f"{SAMPLE}config/prod/payments.json"
ROLES = {
    "developers": {"config/prod/": "read", "config/staging/": "readwrite"},
    "operations": {"": "readwrite"},
    "postgres": {"postgres/": "readwrite"},
    "services": {"config/prod/": "read", "services/": "readwrite"},
    "root": {},
}
USERS = {
    "amira": "operations",
    "bea": "developers",
    "carl": "developers",
    "checkout": "services",
    "deploy": "operations",
    "patroni": "postgres",
    "search": "services",
    "root": "root",
}


def take_screenshots(directory: Path) -> None:
    """Write the screenshots to `directory`. Raises PageError if a step of a page fails."""
    for name, section in FIRST_SECTIONS.items():
        before, _ = (REPOSITORY / name).read_text().split(section)
        words = [str(REPOSITORY), "python", "-P", __file__, name, str(directory)]
        browse = f"PYTHONPATH={shlex.join(words)} $LOGS/keydeck.log"
        with tempfile.NamedTemporaryFile("w") as page:
            print(f"{before}<!-- test: run {browse} -->", file=page, flush=True)
            run_page(Path(page.name), Path(sys.executable).parent)


def _browse(name: str, directory: Path, server_output: Path) -> None:
    (password,) = re.findall(r"with the password +(\S+)", server_output.read_text())
    with (
        running_chromium() as browser,
        visit(browser, "http://127.0.0.1:8000", viewport=VIEWPORT) as tab,
    ):
        tab.open("/")
        _sign_in(tab.page, password)
        if name == TUTORIAL:
            _follow_tutorial(tab.page, directory)
        else:
            _follow_tour(tab, directory)
        tab.assert_no_errors()


def _follow_tutorial(page: Page, directory: Path) -> None:
    _choose(page, "Keys")
    page.get_by_role("link", name="/shop/db/host").click()
    expect(page.locator("pre.value")).to_have_text("db2")
    expect(page.get_by_role("treeitem", name="host", exact=True)).to_be_visible()
    _save(page, directory / "tutorial-key.png")
    _choose(page, "History")
    expect(page.get_by_role("link", name="Restore previous").first).to_be_visible()
    expect(page.locator("#counts li").first).to_be_visible()
    _save(page, directory / "tutorial-history.png")


def _follow_tour(tab: Visit, directory: Path) -> None:
    """Users come first, so that the changes in the other pictures have different authors."""
    page = tab.page
    tab.open("/c/local")
    page.locator("#checklist").get_by_role("link", name="Load sample data").click()
    page.get_by_role("button", name="Load sample data").click()
    expect(page.locator("#toasts")).to_contain_text("Sample data loaded")
    _create_users()
    _show_roles(page, directory)
    _show_watch(page, directory)
    _show_key_and_history(tab, directory)
    _create_free_pages()
    _show_members(page, directory)
    _show_defragmentation(page, directory)


def _create_users() -> None:
    with Client(ENDPOINTS, timeout_seconds=30) as client:
        for role, permissions in ROLES.items():
            client.add_role(role)
            for folder, access in permissions.items():
                client.grant_permission(role, access, SAMPLE + folder, prefix=True)
        for user, role in USERS.items():
            client.add_user(user, NEW_PASSWORD)
            client.grant_role(user, role)


def _show_roles(page: Page, directory: Path) -> None:
    _choose(page, "Access")
    page.get_by_role("link", name="Enable authentication…").click()
    page.get_by_label("Reason").fill("Every team has its users")
    page.get_by_role("button", name="Enable authentication").click()
    expect_state(page, "auth-on")
    page.locator("nav.tabs").get_by_role("link", name="Roles").click()
    expect(page.get_by_role("region", name="Roles", exact=True)).to_contain_text("patroni")
    _save(page, directory / "console-roles.png", height=590)


def _show_watch(page: Page, directory: Path) -> None:
    _choose(page, "Watch")
    page.locator("#prefix").fill(SAMPLE)
    page.keyboard.press("Enter")
    expect(page.locator(".range .mono")).to_have_text([f"{SAMPLE}…"])
    expect(page.locator("#watch-chips")).to_have_text("live")
    with _client("search") as client:
        client.delete(f"{SAMPLE}services/search/search-1")
    with _client("bea") as client:
        database = "host: db.staging.example\nport: 5432\npool_size: 10\n"
        client.put(f"{SAMPLE}config/staging/database.yaml", database)
    with _client("deploy") as client:
        payments = {"currency": "EUR", "retries": 5, "timeout_ms": 800}
        client.put(PAYMENTS, json.dumps(payments, indent=2) + "\n")
    with _client("amira") as client:
        client.put(f"{SAMPLE}config/prod/flags/gift-cards", "false")
    expect(page.locator("#watch-rows > li").first).to_contain_text("gift-cards")
    _save(page, directory / "console-watch.png", height=680)


def _show_key_and_history(tab: Visit, directory: Path) -> None:
    page = tab.page
    in_tree = page.get_by_role("treeitem", name="payments.json", exact=True).first
    tab.open(f"/c/local/key?key={PAYMENTS}")
    expect(page.locator("pre.value")).to_contain_text('"timeout_ms": 800')
    expect(in_tree).to_be_visible()
    _save(page, directory / "console-keys.png")
    page.get_by_role("navigation", name="Key sections").get_by_role("link", name="History").click()
    expect(page.locator(".version-rows tbody tr")).to_have_count(4)
    expect(in_tree).to_be_visible()
    _save(page, directory / "console-history.png", width=1400)
    _choose(page, "History")
    expect(page.get_by_role("link", name="Restore previous").first).to_be_visible()
    expect(page.locator("#counts li").first).to_be_visible()
    _save(page, directory / "history.png", height=680)


def _create_free_pages() -> None:
    """Write about 30 MB and free a third. With much more, members would defragment themselves."""
    with _client("root") as client:
        for batch in range(30):
            keys = (f"/carts/{batch % 20}/{number}" for number in range(64))
            client.txn(then=[Put(key.encode(), bytes(16_000)) for key in keys])
        client.compact(client.revision(), physical=True)


def _show_members(page: Page, directory: Path) -> None:
    _choose(page, "Overview")
    with page.expect_navigation():
        page.locator("#checklist").get_by_role("button", name="Dismiss").click()
    latencies = page.locator('#member-rows [data-label="Disk sync"]', has_text="ms")
    with _client("root") as client:

        def has_latencies() -> bool:
            for _ in range(50):
                client.put("/carts/count", "1280")
            return latencies.count() == len(ENDPOINTS)

        wait_until(has_latencies, 60, "the overview shows each member's disk latency")
    expect(page.locator("#live-chip")).to_have_text("live")
    _save(page, directory / "console-members.png", width=1400, height=445)


def _show_defragmentation(page: Page, directory: Path) -> None:
    _choose(page, "Maintenance")
    page.get_by_role("checkbox", name="Defragment").check()
    page.get_by_role("link", name="Defragment the cluster…", exact=True).click()
    expect(page.locator("h1")).to_have_text("Defragment 3 members?")
    _save(page, directory / "console-defragment.png")
    page.get_by_role("button", name="Defragment 3 members").click()
    expect_job(page)


def _client(user: str) -> Client:
    return Client(ENDPOINTS, user=user, password=NEW_PASSWORD, timeout_seconds=30)


def _sign_in(page: Page, password: str) -> None:
    page.get_by_label("Name").fill("admin")
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Sign in").click()
    for name, text in (("new", NEW_PASSWORD), ("again", NEW_PASSWORD)):
        page.locator(f"input[name={name}]").fill(text)
    with page.expect_navigation():
        page.keyboard.press("Enter")


def _choose(page: Page, entry: str) -> None:
    with page.expect_navigation():
        page.locator("nav.sidebar").get_by_role("link", name=entry).click()


def _save(page: Page, path: Path, **size: int) -> None:
    page.set_viewport_size(VIEWPORT | size)
    page.mouse.move(0, 0)
    page.wait_for_load_state()
    expect(page.locator("#tree [aria-busy], #tree .skeleton")).to_have_count(0)
    page.screenshot(path=path, animations="disabled")


if __name__ == "__main__":
    if sys.argv[1:]:
        _browse(sys.argv[1], *map(Path, sys.argv[2:]))
    else:
        take_screenshots(REPOSITORY / "docs/img")
