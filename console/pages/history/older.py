"""Decides how far back a page replays the history, and offers to search the rest.

Replaying old revisions delays etcd's writes (kvserver/admin/history/replay_limit.py). So on etcd,
the user must press the button in history/_older.html, which adds the parameter `older`. On Keydeck,
the search starts automatically if the first page is empty.

Each request searches for a few seconds, and the browser sends requests until a change is found.
Leaving the page therefore ends the search."""

from __future__ import annotations

from dataclasses import dataclass

from console.web.access import ConsoleRequest
from console.web.key_urls import Pairs, pairs_url


@dataclass(frozen=True, slots=True)
class OlderSearch:
    """A search of the revisions up to `unread`. `fields` are the parameters of its next request,
    and `percent` is the share of the history that is newer."""

    unread: int
    percent: int
    fields: Pairs
    cancel_url: str
    is_running: bool
    delays_writes: bool


def is_asked(request: ConsoleRequest) -> bool:
    """Whether the request asks for a search of the older history."""
    return "older" in request.GET


def replay_from(request: ConsoleRequest, newest: int, compacted: int) -> int:
    """The oldest revision that this request may replay."""
    return 1 if is_asked(request) else request.reader.recent_start(newest, compacted)


def address_of(request: ConsoleRequest, *without: str) -> Pairs:
    """The request's parameters, except empty ones and the names in `without`."""
    pairs = [(name, text) for name, texts in request.GET.lists() for text in texts]
    return [(name, text) for name, text in pairs if text and name not in without]


def older_search(
    request: ConsoleRequest,
    unread: int,
    newest: int,
    compacted: int,
    *,
    has_found: bool,
    size: int = 1,
) -> OlderSearch:
    """Describe the next step, which begins by reading `size` revisions up to `unread`."""
    fields = [*address_of(request, "at", "older", "a", "b"), ("at", str(unread))]
    has_advanced = request.GET.get("at") != str(unread)
    delays_writes = request.reader.replay_delays_writes()
    starts_unasked = not delays_writes and "at" not in request.GET and unread < newest
    is_running = (is_asked(request) or starts_unasked) and has_advanced and not has_found
    return OlderSearch(
        unread=unread,
        percent=100 * (newest - unread) // max(1, newest - compacted),
        fields=[*fields, ("older", str(size))],
        cancel_url=pairs_url(request.path, fields if is_running else address_of(request, "older")),
        is_running=is_running,
        delays_writes=delays_writes,
    )
