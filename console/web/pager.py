"""Divides a list that is read as a whole, such as the names of all users, into pages.

A link names the item at which its page begins or ends, so no item is skipped or repeated when
others are added or deleted. The URL parameters are:

- `after`: the page begins after this item.
- `until`: the page ends with this item.

The item needn't exist any more. templates/_pager.html shows a `Pager`."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from django.http import HttpRequest

from console.web.key_urls import query_url

T = TypeVar("T", str, bytes, int)


@dataclass(frozen=True, slots=True)
class Pager(Generic[T]):
    """The items of one page. `first` and `last` are their numbers in the list, from 1 on."""

    items: list[T]
    first: int
    last: int
    total: int
    previous_url: str
    next_url: str


def paginate(
    request: HttpRequest,
    items: Iterable[T],
    size: int,
    *,
    parse: Callable[[str], Any] = str,
    write: Callable[[T], str] = str,
    is_descending: bool = False,
) -> Pager[T]:
    """Sort `items`, and return the page that the request's URL names. `write` converts an item for
    a URL, and `parse` converts it back or raises InvalidInput. Links keep all other parameters."""
    ordered = sorted(items, reverse=is_descending)
    query = {name: text for name, text in request.GET.dict().items() if text}
    after = query.pop("after", None)
    until = query.pop("until", None)

    def count_up_to(text: str) -> int:
        limit = parse(text)
        is_included = operator.ge if is_descending else operator.le
        return sum(1 for item in ordered if is_included(item, limit))

    def link(name: str, item: T) -> str:
        return query_url(request.path, **query, **{name: write(item)})

    if until:
        end = count_up_to(until)
        start = max(0, end - size)
    else:
        start = count_up_to(after) if after else 0
        end = min(start + size, len(ordered))
    next_url = ""
    if end < len(ordered):
        next_url = link("after", ordered[end - 1]) if end else query_url(request.path, **query)
    previous_url = link("until", ordered[start - 1]) if start else ""
    return Pager(ordered[start:end], start + 1, end, len(ordered), previous_url, next_url)
