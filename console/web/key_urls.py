"""Builds and parses the URLs of keys and key lists.

A key can contain any byte, so it is first escaped as text (domain/byte_text.py). The URL of a key
list has these parameters for paging:

- `after`: the last key of the previous page.
- `pin`: the revision to read at, so that more rows of the tree show the same state."""

from __future__ import annotations

import re
from functools import lru_cache
from urllib.parse import quote, urlencode

from django.http import HttpRequest
from django.urls import get_script_prefix, reverse

from console.domain.byte_text import show
from console.domain.keys.view_options import (
    SEPARATOR,
    InvalidInput,
    ViewOptions,
    bytes_of,
    number_of,
)
from console.domain.paging import Page
from console.domain.records import INT64_MAX
from console.models import Cluster
from kvserver.client.key_ranges import prefix_range

__all__ = ["InvalidInput", "bytes_of", "key_of", "key_url", "number_of"]

Pairs = list[tuple[str, str]]

PARTS_MAX = 32
"""The maximum number of folder links in a key's breadcrumbs. It limits the size of the page,
because each link contains the whole prefix up to its folder."""


def key_of(request: HttpRequest) -> bytes:
    """Return the key in a request's URL. Raises InvalidInput if it is missing or empty."""
    key = bytes_of(request.GET.get("key", ""))
    if not key:
        raise InvalidInput("the URL doesn't specify a key")
    return key


def page_of(request: HttpRequest, view_options: ViewOptions) -> tuple[bytes, Page]:
    """Parse a key list's URL into the key prefix and the page of the list to show. The page is read
    at the revision in `view_options`, or else at the revision in the URL parameter `pin`."""
    query = request.GET
    prefix = bytes_of(query.get("prefix", ""))
    last_key = bytes_of(query["after"]) if query.get("after") else None
    revision = view_options.revision or number_of(query.get("pin", ""))
    return prefix, Page(prefix_range(prefix), last_key, revision)


def key_url(cluster: Cluster, key: bytes, view: str = "key", **more: object) -> str:
    """Return the URL of a key's page. `view` is the route's name, and `more` adds URL
    parameters."""
    return page_url(cluster, view, key=show(key), **more)


def list_url(
    cluster: Cluster,
    prefix: bytes,
    page: Page | None = None,
    pin: int = 0,
    view_options: ViewOptions | None = None,
    **more: object,
) -> str:
    """Return the URL of one page of the keys under `prefix`. `pin` is the revision for the first
    page; a later `page` has its own revision. `more` adds URL parameters."""
    params: dict[str, object] = {"prefix": show(prefix)} if prefix else {}
    params |= view_options.params() if view_options else {}
    if page and page.last_key is not None:
        params["after"] = show(page.last_key)
        pin = page.revision
    if pin and not (view_options and view_options.revision):
        params["pin"] = pin
    return page_url(cluster, "keys", **params, **more)


def page_url(cluster: Cluster, route: str, /, **params: object) -> str:
    """The URL of a page of a cluster."""
    return query_url(_path(get_script_prefix(), route, cluster.slug), **params)


@lru_cache(1024)
def _path(script_prefix: str, route: str, slug: str) -> str:
    """Return the path of a cluster's page. It is cached, because a list has hundreds of links.

    `reverse` reads Django's script prefix itself. `script_prefix` is passed only so that the cache
    has a separate result for each prefix."""
    return reverse(route, args=[slug])


def query_url(path: str, /, **params: object) -> str:
    return pairs_url(path, [(name, str(value)) for name, value in params.items()])


def pairs_url(path: str, pairs: Pairs) -> str:
    """Like `query_url`, for parameters that may be repeated."""
    # Slashes are allowed in a query and common in keys, so they aren't escaped.
    query = urlencode(pairs, safe="/:", quote_via=quote)
    return f"{path}?{query}" if query else path


def path_parts(key: bytes, separator: bytes = SEPARATOR) -> list[tuple[bytes, bytes | None]]:
    """Split a key after each separator, for breadcrumbs. Return (segment, key prefix up to and
    including the segment) pairs; the last segment has None as its prefix."""
    parts: list[tuple[bytes, bytes | None]] = []
    start = 0
    while separator and len(parts) < PARTS_MAX:
        position = key.find(separator, start)
        end = position + len(separator)
        if position == -1 or end == len(key):
            break
        parts.append((key[start:end], key[:end]))
        start = end
    parts.append((key[start:], None))
    return parts


HEX_ID = re.compile(r"-?[0-9a-f]{1,16}", re.IGNORECASE | re.ASCII)


def lease_id(text: str) -> int:
    """Parse a lease ID in etcdctl's format: hexadecimal, possibly negative. Raises InvalidInput if
    the text isn't such a number, or doesn't fit into an int64."""
    if not HEX_ID.fullmatch(text) or not -INT64_MAX - 1 <= int(text, 16) <= INT64_MAX:
        raise InvalidInput(f"a lease ID must be hexadecimal without 0x, and at most {INT64_MAX:x}")
    return int(text, 16)
