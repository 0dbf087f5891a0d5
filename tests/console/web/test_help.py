"""Every page has a help text."""

from __future__ import annotations

import re

import pytest

from console.web.help import AREAS, PAGES, help_of
from tests.console.support.routes import ROUTES, rule_of

WITHOUT_PAGE = {"home", "sso_start", "sso_end"}
"""Routes that respond to GET only with a redirect."""


@pytest.mark.parametrize(
    "name", [n for n in ROUTES if "GET" in rule_of(n).methods and n not in WITHOUT_PAGE]
)
def test_every_route_has_a_help_text(name: str) -> None:
    view = ROUTES[name].callback
    assert help_of(name, view.__module__), f"{name}: its area {view.__module__} has no text"


def test_help_has_no_text_for_removed_pages() -> None:
    assert PAGES.keys() <= ROUTES.keys()
    assert all(
        paragraph.endswith((".", "?"))
        for text in (*AREAS.values(), *PAGES.values())
        for paragraph in text
    )


def test_page_shows_its_help_text(as_viewer, cluster) -> None:
    text = as_viewer.get("/c/one/leases").text
    shown = re.sub(r"\s+", " ", re.sub("<[^>]*>", "", text))
    assert AREAS["leases"][0] in shown
