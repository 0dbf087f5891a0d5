"""The members pages in a real browser with three members: a member that fails and returns while the
overview is open, one that is stopped, and one that is replaced."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, expect

from kvserver.testing.ports import free_port
from tests.console.support.browser import Visit, expect_facts, expect_state, visit
from tests.console.support.serving import ServeProcess, console_for
from tests.support.members.clusters import join, running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, freeze

pytestmark = pytest.mark.system("console")


@pytest.fixture(scope="module")
def base(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("members")


@pytest.fixture(scope="module")
def three(base: Path) -> Iterator[list[ServerProcess]]:
    with running_cluster(KEYDECK, base, size=3) as servers:
        yield servers


@pytest.fixture(scope="module")
def served(three: list[ServerProcess], base: Path) -> Iterator[ServeProcess]:
    with console_for(three, base) as console:
        yield console


def row(page: Page, name: str):
    return page.locator("#member-rows tr", has_text=name)


def assert_down(page: Page, name: str) -> None:
    """Assert that the overview shows the member as down, with its last known status and its age."""
    expect(page.locator("#health-sentence")).to_contain_text("2 of 3 healthy")
    expect(page.locator("#verdict")).to_contain_text(f"{name} is down")
    expect(page.locator("#health-sentence")).to_contain_text(
        "Writes may stop if another member fails."
    )
    expect(row(page, name)).to_contain_text("Down")
    expect(row(page, name).locator("[data-label=Seen]")).to_have_text(re.compile(r"\d+\s.* ago"))
    expect(row(page, name).locator("[data-label=Revision]")).to_have_text(re.compile(r"\d"))


def test_overview_shows_a_member_that_fails_and_returns(tab: Visit, three) -> None:
    page = tab.page
    tab.open("/c/local")
    expect(page.locator("#live-chip")).to_have_text("live")
    expect(page.locator("#health-sentence")).to_contain_text("3 of 3 healthy")
    expect(row(page, "m2").locator("[data-label=Seen]")).to_have_text("Now")
    three[2].kill()
    assert_down(page, "m2")
    tab.assert_accessible()
    three[2].spawn()
    expect(page.locator("#health-sentence")).to_contain_text("3 of 3 healthy")
    expect(row(page, "m2").locator("[data-label=Seen]")).to_have_text("Now")
    expect(page.locator("#live-chip")).to_have_text("live")  # the socket stayed connected


def test_stopped_member_is_shown_on_every_page(tab: Visit, three) -> None:
    page = tab.page
    freeze(three[1].pid)
    try:
        tab.open("/c/local")
        assert_down(page, "m1")
        tab.open("/c/local/maintenance")
        expect(page.locator("main")).to_contain_text("m1 is down")
        tab.open("/c/local")
    finally:
        os.kill(three[1].pid, signal.SIGCONT)
    expect(page.locator("#health-sentence")).to_contain_text("3 of 3 healthy")


def test_failed_member_is_replaced_from_its_page(tab: Visit, three, base: Path) -> None:
    page = tab.page
    three[2].kill()
    peer = f"http://127.0.0.1:{free_port()}"
    tab.open("/c/local")
    assert_down(page, "m2")
    # It may have been the leader: requests are lost until the others have elected another one.
    expect(page.locator("#figures")).to_contain_text(re.compile(r"Leader\s+m[01]\b"))
    tab.open("/c/local")
    page.get_by_role("link", name="m2", exact=True).click()
    expect_state(page, "how-to-replace")
    page.get_by_role("link", name="Remove…").click()
    expect(page.locator(".quorum")).to_contain_text("Failures tolerated")
    page.get_by_label(re.compile("^Reason")).fill("its disk is gone")
    confirm_until_accepted(page, "Remove m2")
    page.get_by_role("link", name="Add a member").click()
    page.get_by_label(re.compile(r"^\s*Name")).fill("m3")
    page.get_by_label(re.compile(r"^\s*Peer addresses")).fill(peer)
    expect(page.locator("#preview .object")).to_have_text(peer)
    confirm_until_accepted(page, "Add as a learner")
    steps = page.locator("#steps")
    shown = steps.locator("pre").first.inner_text()
    flag = re.search(r"--initial-cluster=(\S+)", shown)
    assert flag and "m2=" not in flag[1]
    third = join(KEYDECK, base / "m3", peer, flag[1])
    three.append(third)  # ended with the others
    steps.get_by_role("link", name="Promote m3").click()
    until_enabled(page, "Promote m3")
    confirm_until_accepted(page, "Promote m3")
    expect_state(page, "joined")
    page.get_by_role("main").get_by_role("link", name="Overview").first.click()
    expect_facts(page, voters=3, survives=1)
    expect(page.locator(".membership")).not_to_contain_text("m2")
    tab.open("/audit")
    expect(page.locator("main")).to_contain_text("its disk is gone")
    tab.errors = [text for text in tab.errors if "422" not in text]


def until_enabled(page: Page, button: str) -> None:
    """Reload the plan page until `button` is enabled. The page doesn't refresh itself."""
    deadline = time.monotonic() + 120
    while page.get_by_role("button", name=button).is_disabled():
        assert time.monotonic() < deadline, f"{button} stays disabled"
        page.reload()


def confirm_until_accepted(page: Page, button: str) -> None:
    """Click `button` until the cluster accepts the membership change.

    Peer connections count as healthy only a few seconds after they open (spec/cluster.md §3.6).
    """
    path = urlsplit(page.url).path
    for _ in range(60):
        with page.expect_navigation():
            page.get_by_role("button", name=button).click()
        if urlsplit(page.url).path != path:
            return
        expect(page.locator("#checks-error")).to_contain_text("etcdserver:")
    raise AssertionError(f"{button} is refused for ever")


def test_plan_for_adding_a_member_is_shown_without_scripts(
    chromium: Browser, served: ServeProcess, signed_in
) -> None:
    with visit(chromium, served.base, storage_state=signed_in, java_script_enabled=False) as tab:
        tab.open("/c/local")
        tab.page.get_by_role("link", name="Add a member").click()
        tab.page.get_by_label(re.compile(r"^\s*Peer addresses")).fill("http://127.0.0.1:1")
        tab.page.get_by_role("button", name="Preview").click()
        expect(tab.page.locator("#preview .checks")).to_be_visible()
