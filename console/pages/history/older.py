"""Decides how much of the history a page reads, and offers to search the older part.

Past changes are read by replaying them, that is, with a watch that starts at an old revision. A
long replay delays etcd's writes (kvserver/admin/history/replay_limit.py), so a page first reads
only recent revisions. The search of the older history starts:

- on etcd, when the user presses the button in history/_older.html (URL parameter `older`);
- on Keydeck, also automatically if the first page is empty.

Each request searches for a few seconds, and the browser sends requests until a change is found.
Leaving the page therefore ends the search. On etcd, a request reaches at most twice as far back as
the search already has, because etcd reads all later revisions for each replay."""

from __future__ import annotations

from dataclasses import dataclass

from console.web.access import ConsoleRequest
from console.web.key_urls import Pairs, pairs_url


@dataclass(frozen=True, slots=True)
class OlderSearch:
    """The state of a search that goes backwards through the older history.

    `unread` is the newest revision that hasn't been searched yet. `percent` is the progress: how
    much of the history is newer than `unread`. `fields` are the query parameters of the next
    request.

    `next_address` is the browser's address after that request, or "" if the address stays. It has
    the position only if listed changes are replaced; otherwise Reload would miss new changes. It
    never has `older`, because Reload would repeat the search."""

    unread: int
    percent: int
    fields: Pairs
    cancel_url: str
    is_running: bool
    next_address: str
    delays_writes: bool


def wants_older_history(request: ConsoleRequest) -> bool:
    """Whether the request asks for a search of the older history."""
    return "older" in request.GET


def replay_from(request: ConsoleRequest, recent_start: int, newest: int, until: int) -> int:
    """The oldest revision that this request may replay, if it searches backwards from `until`.
    `recent_start` is the oldest revision whose replay doesn't delay writes; on Keydeck, it is 1."""
    if not wants_older_history(request):
        return recent_start
    step = max(1, newest - until)
    return min(recent_start, until - step + 1)


def query_pairs(request: ConsoleRequest, *without: str) -> Pairs:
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
    """Return the state of the search through older history, for history/_older.html.

    The next request starts at the revision `unread` and searches backwards, `size` revisions at
    first. `has_found` means that this request has found a change, which pauses the search."""
    # In the URL, `at` is the revision at which a request starts to search. `a` and `b` are the two
    # revisions that a key's history page compares.
    fields = [*query_pairs(request, "at", "older", "a", "b"), ("at", str(unread))]
    has_advanced = request.GET.get("at") != str(unread)
    delays_writes = request.reader.replay_delays_writes()
    starts_automatically = not delays_writes and "at" not in request.GET and unread < newest
    is_running = (
        (wants_older_history(request) or starts_automatically) and has_advanced and not has_found
    )
    return OlderSearch(
        unread=unread,
        percent=100 * (newest - unread) // max(1, newest - compacted),
        fields=[*fields, ("older", str(size))],
        cancel_url=pairs_url(request.path, fields if is_running else query_pairs(request, "older")),
        is_running=is_running,
        next_address=pairs_url(request.path, fields) if has_found else "",
        delays_writes=delays_writes,
    )
