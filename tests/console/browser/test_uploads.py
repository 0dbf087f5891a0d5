"""Uploads in a browser."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.console.support.browser import Visit

pytestmark = pytest.mark.system("console")


def test_import_above_the_request_limit_shows_its_progress(tab: Visit, tmp_path: Path) -> None:
    def note_progress(route) -> None:
        fractions.append(
            page.get_by_role("progressbar", name="Upload").evaluate("bar => bar.value")
        )
        route.continue_()

    file, page, fractions = tmp_path / "large.ndjson", tab.page, []
    lines = [json.dumps({"key": f"/large/{number}", "value": "text"}) for number in range(18)]
    file.write_text("\n".join(line.ljust(2**20) for line in lines))
    tab.open("/c/local/keys/import")
    page.locator("#file").set_input_files(file)
    page.route("**/piece", note_progress)
    page.get_by_role("button", name="Preview").click()
    expect(page.locator("main")).to_contain_text("/large/17")
    assert fractions[0] == 0 and fractions[-1] > 0.9
