"""The guides as pages of the console."""

from __future__ import annotations

from urllib.parse import urljoin, urlsplit

import pytest
from bs4 import BeautifulSoup
from django.template.loader import render_to_string

from console.domain.cluster.verdict import verdict_for
from console.pages.guides.views import to_html
from console.web.help import AREAS, GUIDES
from kvserver import guides
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Observation
from tests.console.support.routes import ROUTES

pytestmark = pytest.mark.django_db


@pytest.mark.integration
def test_every_link_and_image_of_the_guides_leads_somewhere(as_viewer) -> None:
    paths = ["/guides", *(f"/guides/{topic}" for topic in guides.topics())]
    pages = {path: BeautifulSoup(as_viewer.get(path).text, "html.parser") for path in paths}
    for path, page in pages.items():
        assert not page.select("main [style]"), "the content security policy forbids it"
        assert "<!--" not in page.main.text
        for link in page.select("main a:not([href^=http])"):
            target = urlsplit(urljoin(path, link["href"]))
            assert not target.fragment or pages[target.path].find(id=target.fragment), link
        for image in page.select("main img"):
            assert as_viewer.get(image["src"]).status_code == 200, image


def test_link_to_a_page_that_is_not_installed_says_where_to_look() -> None:
    html = to_html(
        "[a](../spec/maintenance.md) [b](maintenance.md#defragment) <b> [c](../reference/server.md)"
    )
    assert html == (
        "<p>a (see docs/spec/maintenance.md in Keydeck's source code) "
        '<a href="/guides/maintenance#defragment">b</a> &lt;b&gt; '
        '<a href="/guides/server">c</a></p>\n'
    )


@pytest.mark.integration
def test_list_of_guides_has_every_guide_in_the_groups_of_the_site(as_viewer) -> None:
    page = BeautifulSoup(as_viewer.get("/guides").text, "html.parser")
    assert [title.text for title in page.select("main h2")][:2] == ["Get started", "Set up"]
    files = [*guides.DIRECTORY.glob("guides/*.md"), *guides.DIRECTORY.glob("explanations/*.md")]
    links = {link["href"] for link in page.select("main h3 a")}
    assert {f"/guides/{path.stem}" for path in files} | {"/guides/errors"} <= links


def test_unknown_guide_is_not_found(as_viewer) -> None:
    assert as_viewer.get("/guides/index").status_code == 404


def test_help_of_a_page_links_to_its_guide(as_viewer) -> None:
    assert GUIDES.keys() <= ROUTES.keys() | AREAS.keys()
    assert 'href="/guides/guarantees#leases-and-locks"' in as_viewer.get("/c/one/leases").text


def test_banner_about_a_problem_links_to_its_section() -> None:
    verdict = verdict_for(diagnose(Observation(members=())), {})
    html = render_to_string("overview/_live.html", {"verdict": verdict, "cluster": {"slug": "a"}})
    assert 'href="/guides/alerts#no-response"' in html


@pytest.mark.integration
def test_browsers_may_translate_a_guide(as_viewer) -> None:
    page = BeautifulSoup(as_viewer.get("/guides/alerts").text, "html.parser")
    assert page.select_one("main p").find_parent(translate=True)["translate"] == "yes"
