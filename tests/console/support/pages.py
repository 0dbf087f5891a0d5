"""Reads rendered pages without depending on their wording.

Templates mark a state with `data-state`, a displayed value with `data-fact`, and the error of a
form field with the ID `<field>-error`.
"""

from __future__ import annotations

import html
import re
from functools import lru_cache

from asgiref.sync import async_to_sync
from bs4 import BeautifulSoup, Tag
from django.http import HttpResponse, StreamingHttpResponse

Page = HttpResponse | str | Tag
"""A response, its HTML, or one of its elements."""


def select(page: Page, selector: str) -> list[Tag]:
    """The elements that match a CSS selector."""
    if not isinstance(page, Tag):
        page = _parse(page if isinstance(page, str) else page.text)
    return list(page.select(selector))


@lru_cache(maxsize=2)
def _parse(source: str) -> BeautifulSoup:
    return BeautifulSoup(source, "html.parser")


def texts(page: Page, selector: str) -> list[str]:
    """The text of each matching element, in one line."""
    return [" ".join(element.get_text().split()) for element in select(page, selector)]


def text_of(page: Page, selector: str) -> str:
    """The text of the only matching element."""
    found = texts(page, selector)
    assert len(found) == 1, f"{len(found)} elements match {selector}"
    return found[0]


def states(page: Page) -> list[str]:
    """The states that the page shows, in order."""
    return [str(element["data-state"]) for element in select(page, "[data-state]")]


def fact(page: Page, name: str) -> str:
    return text_of(page, f"[data-fact={name}]")


def counts(page: Page) -> dict[str, int]:
    """The facts that are numbers, by name."""
    shown = {
        str(element["data-fact"]): "".join(element.get_text().split())
        for element in select(page, "[data-fact]")
    }
    return {name: int(text) for name, text in shown.items() if text.isdecimal()}


def errors(page: Page) -> set[str]:
    """The names of the form fields that show an error."""
    return {
        re.sub("^id_(?!error)", "", str(element["id"]))[: -len("-error")]
        for element in select(page, "[id$=-error], [id$=_error]")
        if element.get_text().strip()
    }


def links(page: Page) -> list[str]:
    return [str(link["href"]) for link in select(page, "a[href]")]


def toast(page: Page, level: str = "success") -> str:
    """The text of the only message of this level."""
    return text_of(page, f".toast.{level} .toast-text")


def numbers(text: str) -> list[int]:
    """The integers that appear as separate words in the text."""
    return [int(word) for word in re.findall(r"\b\d+\b", text)]


def compact(page: str) -> str:
    """The HTML without the line breaks and the indentation of the templates."""
    page = re.sub(r"(<[a-z][^>]*>)\s*\n\s*", r"\1", page)
    page = re.sub(r"\s*\n\s*(?=</)", "", page)
    page = re.sub(r">\s*\n\s*(?=<)", ">", page)
    return re.sub(r"\s*\n\s*", " ", page)


def revisions(text: str) -> list[int]:
    """The revisions of the listed changes, read from their tooltips."""
    return [int(found) for found in re.findall(r'title="[^"]*, revision (\d+)[",]', text)]


def plain(text: str) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", text)).split())


def hidden(text: str) -> dict[str, str]:
    found = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', text)
    return {name: html.unescape(value) for name, value in found}


def cell(text: str, label: str) -> list[str]:
    return [
        plain(found)
        for found in re.findall(rf'data-label="{label}">(.*?)</t[dh]>', text, re.DOTALL)
    ]


def words(text: str) -> str:
    """The text of the page in one line."""
    page = re.sub(r"</(td|th|div|a|p|h\d|button)>", r" \g<0>", text[text.index("<main") :])
    return " ".join(plain(page).split())


def rows(text: str) -> list[str]:
    body = text[text.index("<tbody>") : text.index("</tbody>")]
    return [words("<main>" + row) for row in body.split("</tr>") if row.strip()]


def streamed(response: StreamingHttpResponse) -> bytes:
    """The whole body of a streamed response."""

    async def read() -> bytes:
        return b"".join([chunk async for chunk in response])

    return async_to_sync(read)() if response.is_async else response.getvalue()
