"""Takes the screenshots of the tutorial and the README: `make screenshots`.

It runs the tutorial's examples up to the section on the console, and then follows that section in
Chromium. The browser has to run in the tutorial's network, so this module is started again there.
"""

from __future__ import annotations

import re
import shlex
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Page, expect

from tests.console.support.browser import running_chromium, visit
from tests.docs.runner import run_page
from tests.support.programs.etcd_binaries import REPOSITORY

SECTION = "## Open the console"
NEW_PASSWORD = "chosen at the first sign-in"
VIEWPORT = {"width": 1200, "height": 560}


def take_screenshots(directory: Path) -> None:
    """Write the screenshots to `directory`. Raises PageError if a step of the tutorial fails."""
    before, _ = (REPOSITORY / "docs/tutorial.md").read_text().split(SECTION)
    browse = "PYTHONPATH=" + shlex.join([str(REPOSITORY), "python", "-P", __file__, str(directory)])
    with tempfile.NamedTemporaryFile("w") as page:
        print(f"{before}<!-- test: run {browse} $LOGS/keydeck.log -->", file=page, flush=True)
        run_page(Path(page.name), Path(sys.executable).parent)


def _browse(directory: Path, server_output: Path) -> None:
    (password,) = re.findall(r"with the password +(\S+)", server_output.read_text())
    with (
        running_chromium() as browser,
        visit(browser, "http://127.0.0.1:8000", viewport=VIEWPORT) as tab,
    ):
        page, menu = tab.page, tab.page.locator("nav.sidebar")
        tab.open("/")
        _sign_in(page, password)
        menu.get_by_role("link", name="Keys").click()
        page.get_by_role("link", name="/shop/db/host").click()
        expect(page.locator("pre.value")).to_have_text("db2")
        expect(page.get_by_role("treeitem", name="host", exact=True)).to_be_visible()
        _save(page, directory / "tutorial-key.png")
        menu.get_by_role("link", name="History").click()
        expect(page.get_by_role("link", name="Restore previous").first).to_be_visible()
        _save(page, directory / "tutorial-history.png")
        tab.open("/c/local/sample-data")
        page.get_by_role("button", name="Load sample data").click()
        expect(page.locator("#toasts")).to_contain_text("Sample data loaded")
        page.set_viewport_size({"width": 1200, "height": 680})
        tab.open("/c/local/history")
        _save(page, directory / "history.png")
        tab.assert_no_errors()


def _sign_in(page: Page, password: str) -> None:
    page.get_by_label("Name").fill("admin")
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Sign in").click()
    for name, text in (("new", NEW_PASSWORD), ("again", NEW_PASSWORD)):
        page.locator(f"input[name={name}]").fill(text)
    with page.expect_navigation():
        page.keyboard.press("Enter")


def _save(page: Page, path: Path) -> None:
    page.mouse.move(0, 0)
    page.wait_for_load_state()
    page.screenshot(path=path, animations="disabled")


if __name__ == "__main__":
    if sys.argv[1:]:
        _browse(*map(Path, sys.argv[1:]))
    else:
        take_screenshots(REPOSITORY / "docs/img")
