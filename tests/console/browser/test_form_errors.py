"""After a mistake, the browser shows the field with the error, however far down the page it is."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.console.support.browser import Visit

pytestmark = pytest.mark.system("console")


@pytest.mark.parametrize(
    ("path", "entered", "invalid"),
    [
        ("/c/local/maintenance/snapshots", {"every": "999"}, "every"),
        ("/clusters/local", {"endpoints": "ftp://127.0.0.1", "name": "local"}, "endpoints"),
        # This form's URL has a fragment, and browsers then ignore autofocus.
        ("/c/local/roles/team", {"name": "pay", "key": "a\\"}, "key"),
    ],
)
def test_first_error_has_the_focus_and_is_in_view(
    tab: Visit, path: str, entered: dict[str, str], invalid: str
) -> None:
    page = tab.page
    page.set_viewport_size({"width": 390, "height": 400})
    tab.open(path)
    tab.settle()
    for name, text in entered.items():
        page.fill(f"#{name}", text)
    with page.expect_navigation():
        page.press(f"#{name}", "Enter")
    expect(page.locator(f"#{invalid}")).to_be_focused()
    expect(page.locator(f"#{invalid}_error")).to_be_in_viewport()
    tab.ignore_errors("422")
