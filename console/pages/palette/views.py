"""The command palette: an HTML fragment for the dialog, or a full page without JavaScript."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress

from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api import ClusterError, Denied, Reader, auth
from console.cluster_api.limited_reader import within_own_ranges
from console.cluster_api.personal_credentials import recall
from console.domain.byte_text import show
from console.domain.keys.search import Needle, scan
from console.domain.paging import EVERYTHING
from console.domain.roles import Role
from console.models import Account, Cluster
from console.pages.palette.targets import Group, Target, groups, visited_targets
from console.web.access import ConsoleRequest, Who, allow
from console.web.key_urls import BadAddress, bytes_of, key_url, list_url, page_url
from console.web.layout import remembered
from kvserver.client.key_ranges import prefix_range

QUERY_CHARS_MAX = 2000
KEYS_SHOWN = 8
NAMES_SHOWN = 4
CONTAINING_SECONDS_MAX = 0.5


@allow(Who.SIGNED_IN)
def palette(request: ConsoleRequest) -> HttpResponse:
    """Show the pages, clusters and other targets that match the query.

    The dialog requests keys separately, so that a slow cluster doesn't delay these results.
    """
    account = request.user
    clusters = account.clusters()
    slug = request.GET.get("cluster", "")
    cluster = next((candidate for candidate in clusters if candidate.slug == slug), None)
    cluster = cluster or remembered(request, clusters)
    query = request.GET.get("q", "")[:QUERY_CHARS_MAX]
    context = {
        "title": "Go to",
        "crumbs": [("Go to", None)],
        "query": query,
        "groups": groups(account, clusters, cluster, query),
        "go_cluster": cluster,
    }
    searches_keys = bool(query.strip())
    if cluster and cluster.asks_sign_in:
        cluster.credentials = recall(request.session, cluster)
        # Without them, the search would have the access of the connection's client certificate.
        searches_keys &= cluster.credentials is not None
    if not request.headers.get("HX-Request"):
        results = _key_results(account, cluster, query) if cluster and searches_keys else {}
        return render(request, "palette/page.html", context | results)
    if cluster and searches_keys:
        context["keys_url"] = page_url(cluster, "palette_keys", q=query)
    return render(request, "palette/_results.html", context)


@allow(Role.VIEWER)
def keys(request: ConsoleRequest) -> HttpResponse:
    """List the keys that start with the query, followed by keys that contain it."""
    query = request.GET.get("q", "")[:QUERY_CHARS_MAX]
    return render(request, "palette/_keys.html", _key_results(request.user, request.cluster, query))


def _key_results(account: Account, cluster: Cluster, query: str) -> dict[str, object]:
    """Return the template context with the matching keys, or with an error message."""
    try:
        prefix = bytes_of(query)
        part = within_own_ranges(Reader(cluster)).part(prefix_range(prefix), KEYS_SHOWN)
    except BadAddress as error:
        return {"trouble": f"Keys weren't searched: {error}."}
    except Denied:
        return {
            "trouble": f"You don't have permission to read keys that start with {show(prefix)}."
        }
    except ClusterError as error:
        return {"trouble": f"Key search failed: {error.code} {error.message}", "retry": query}
    targets = [
        Target(show(key.key), key_url(cluster, key.key), "keys", _note(key.key, prefix), True)
        for key in part.keys
    ]
    if part.count > 1:
        label = f"All {part.count} keys that start with {show(prefix)}"
        targets.append(Target(label, list_url(cluster, prefix), "search"))
    if part.count < KEYS_SHOWN:
        # Add matching visited keys, which a short scan of a large cluster could miss.
        targets += [
            visited
            for visited in visited_targets(account, cluster)
            if query.lower() in visited.label.lower()
            and visited.url not in {p.url for p in targets}
        ]
        targets += [
            match
            for match in _containing(cluster, query, KEYS_SHOWN - part.count)
            if match.url not in {target.url for target in targets}
        ]
    search = page_url(cluster, "key_search", q=query, case="1")
    return {
        "keys": Group("Keys", tuple(targets)),
        "names": Group("Users and roles", tuple(_users_and_roles(account, cluster, query))),
        "query": query,
        "search_url": search,
    }


def _users_and_roles(account: Account, cluster: Cluster, query: str) -> Iterator[Target]:
    """The etcd users and roles whose names contain `query`, if the account may list them."""
    if (account.role_on(cluster) or Role.VIEWER) < Role.OPERATOR:
        return
    with suppress(ClusterError):
        for noun, read in (("user", auth.user_names), ("role", auth.role_names)):
            names = [name for name in read(Reader(cluster)) if query.lower() in name.lower()]
            for name in sorted(names, key=len)[:NAMES_SHOWN]:
                url = page_url(cluster, f"etcd_{noun}", name=show(name.encode()))
                yield Target(show(name.encode()), url, "accounts", noun, True)


def _containing(cluster: Cluster, query: str, limit: int) -> list[Target]:
    """Return keys that contain `query` but don't start with it, from a time-limited scan."""
    text = bytes_of(query)
    deadline = time.monotonic() + CONTAINING_SECONDS_MAX
    step = scan(
        within_own_ranges(Reader(cluster)).part,
        EVERYTHING,
        Needle.parse(query, ignores_case=True),
        is_out_of_time=lambda: time.monotonic() > deadline,
    )
    matches = [match.key.key for match in step.matches if not match.key.key.startswith(text)]
    return [Target(show(key), key_url(cluster, key), "keys", "", True) for key in matches[:limit]]


def _note(key: bytes, prefix: bytes) -> str:
    return "exactly this key" if key == prefix else ""
