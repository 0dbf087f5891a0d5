"""Charts in a real browser: filled by the recorder of a running console."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.console.support.browser import running_chromium, sign_in, visit
from tests.console.support.serving import ServeProcess
from tests.support.members.servers import KEYDECK, program

pytestmark = pytest.mark.system("console")

SHOTS = os.environ.get("KEYDECK_SHOTS", "")
"""Optional directory for screenshots of the charts."""


@pytest.fixture(scope="module")
def served(tmp_path_factory) -> Iterator[ServeProcess]:
    console = ServeProcess(tmp_path_factory.mktemp("samples") / "data", member=program(KEYDECK))
    console.start()
    yield console
    console.stop()


def test_charts_update_automatically(served: ServeProcess) -> None:
    with running_chromium() as browser:
        state = sign_in(browser, served.base, served.password or "")
        with visit(browser, served.base, storage_state=state) as tab:
            page = tab.page
            tab.open("/")
            page.get_by_role("link", name="Overview").first.click()
            page.get_by_role("link", name="Charts", exact=True).click()
            # Samples are taken and polled every ten seconds, and a line needs two samples.
            # An idle member has no latencies, so only six charts are certain.
            sixth_chart = page.locator("figure.chart").nth(5)
            expect(sixth_chart).to_be_visible(timeout=120_000)
            plot = page.locator(".plot .u-over").first

            def shares_cursor() -> bool:  # repeated, because a poll can replace a chart
                plot.hover()
                page.evaluate("new Promise(requestAnimationFrame)")
                return bool(re.search(r"\d:\d\d:\d", page.locator(".u-legend").nth(1).inner_text()))

            served.wait_until(shares_cursor)
            for scheme, width in (("dark", 1280), ("light", 390), ("light", 1280)):
                page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
                page.set_viewport_size({"width": width, "height": 844})
                tab.assert_accessible("color-contrast" if scheme == "dark" else None)
                tab.assert_fits()
                if SHOTS:
                    shot = Path(SHOTS) / f"over-time-{scheme}-{width}.png"
                    page.screenshot(path=str(shot), full_page=True)
            page.get_by_role("link", name="24 hours").click()
            expect(page).to_have_url(re.compile("span=24h"))
            page.route("**/over-time/live*", lambda route: route.fulfill(status=204))
            page.reload()  # without polls, the charts stay in place
            plot.drag_to(
                plot, source_position={"x": 20, "y": 50}, target_position={"x": 300, "y": 50}
            )
            expect(page).to_have_url(re.compile(r"first=\d+&until=\d+"))
            page.go_back()
            page.set_viewport_size({"width": 390, "height": 844})
            page.locator(".u-label").nth(1).evaluate("label => label.append('-long'.repeat(20))")
            tab.assert_fits()
            tab.assert_no_errors()
