"""Reads pages as a browser with htmx does, and finds keys and numbers in them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from urllib.parse import parse_qsl, urlencode, urlsplit

from bs4 import BeautifulSoup, Tag
from django.test import Client as Browser

from console.domain.byte_text import parse, show
from kvserver.client import Client
from tests.console.model.generate import random_prefix
from tests.console.model.model import Model
from tests.console.support.pages import Page, numbers, select, states, texts

HOME = "/c/one"
CONTINUATIONS_MAX = 200


@dataclass
class Visitor:
    """A signed-in admin whose connection uses the etcd user `model.user`.

    `keys` are the names that the history uses. `client` and `root` reach the member directly, as
    `model.user` and as root. `action` describes the last request, for the message of a failure."""

    model: Model
    rng: Random
    keys: list[bytes]
    browser: Browser
    client: Client
    root: Client
    sees_authors: bool
    action: str = ""

    def open(self, path: str, *, status: int = 200, **query: object) -> Tag:
        """Open a page of the cluster. Empty parameters are left out."""
        given = {name: value for name, value in query.items() if value}
        shown = {name: show(one) if isinstance(one, bytes) else one for name, one in given.items()}
        return self.get(f"{HOME}/{path}?{urlencode(shown)}", status=status)

    def open_folder(self, path: str, prefix: bytes, **query: object) -> Tag | None:
        """Open a page about a prefix. If the user may read nothing there, check that the page is
        refused, and return None."""
        if self.model.may_read_under(prefix):
            return self.open(path, prefix=prefix, **query)
        self.open(path, status=403, prefix=prefix, **query)
        return None

    def get(self, url: object, target: str = "", status: int = 200) -> Tag:
        """Request an address; as htmx does for the element with the ID `target`, if it is given."""
        self.action = f"GET {url}"
        headers = {"HX-Request": "true", "HX-Target": target} if target else {}
        response = self.browser.get(str(url), headers=headers, follow=True)
        assert response.status_code == status
        assert status != 200 or "X-Failure" not in response
        return BeautifulSoup(response.text, "html.parser")

    def pages(self, page: Tag, direction: str = "next") -> list[Tag]:
        """Return the page and its continuations, except those that replace themselves at once."""
        return [one for one in self._follow(page, direction) if "searching" not in states(one)]

    def _follow(self, page: Tag, direction: str) -> Iterator[Tag]:
        for _ in range(CONTINUATIONS_MAX):
            yield page
            links = select(page, f"#scan-continue, .pager [rel={direction}], #earlier-versions")
            if links:
                page = self.get(links[0]["href"])
            elif forms := select(page, "form.costly"):
                fields = [(one["name"], one["value"]) for one in select(forms[0], "input")]
                page = self.get(f"{forms[0]['action']}?{urlencode(fields)}")
            else:
                return
        raise AssertionError("the continuations don't end")

    def random_prefix(self) -> bytes:
        return random_prefix(self.rng, self.keys) if self.rng.random() < 0.7 else b""

    def random_revision(self) -> int:
        """A revision that can still be read."""
        return self.rng.randint(max(self.model.compacted, 1), self.model.newest)


def rows(pages: list[Tag], selector: str) -> list[Tag]:
    return [row for page in pages for row in select(page, selector)]


def linked_keys(pages: list[Tag], selector: str) -> list[bytes]:
    """The keys that the matching links lead to."""
    queries = (dict(parse_qsl(urlsplit(str(link["href"])).query)) for link in rows(pages, selector))
    return [parse(query["key"]) for query in queries]


def numbers_in(page: Page, selector: str) -> list[int]:
    return numbers(" ".join(texts(page, selector)))


def omitted(page: Page, selector: str = "") -> int:
    """The number of items that the remarks inside the matching elements admit to omitting."""
    return sum(numbers_in(page, f"{selector} [data-incomplete]"))
