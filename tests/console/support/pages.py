"""Taking rendered pages apart."""

from __future__ import annotations

import html
import re


def compact(page: str) -> str:
    """The HTML without the line breaks and the indentation of the templates."""
    page = re.sub(r"(<[a-z][^>]*>)\s*\n\s*", r"\1", page)
    page = re.sub(r"\s*\n\s*(?=</)", "", page)
    page = re.sub(r">\s*\n\s*(?=<)", ">", page)
    return re.sub(r"\s*\n\s*", " ", page)


def revisions(text: str) -> list[int]:
    """Of the listed changes, from their tooltips."""
    return [int(found) for found in re.findall(r'UTC, revision (\d+)"', text)]


def plain(text: str) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", text)).split())


def hidden(text: str) -> dict[str, str]:
    found = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', text)
    return {name: html.unescape(value) for name, value in found}


def cell(text: str, label: str) -> list[str]:
    return [
        plain(found) for found in re.findall(rf'data-label="{label}">(.*?)</t[dh]>', text, re.S)
    ]


def words(text: str) -> str:
    """The text of the page in one line."""
    page = re.sub(r"</(td|th|div|a|p|h\d|button)>", r" \g<0>", text[text.index("<main") :])
    return " ".join(plain(page).split()).replace("by 127.0.0.1", "by a client")


def rows(text: str) -> list[str]:
    body = text[text.index("<tbody>") : text.index("</tbody>")]
    return [words("<main>" + row) for row in body.split("</tr>") if row.strip()]
