"""Views of the command palette, the "Go to" search box.

The dialog gets its results from three views, so that slow results don't delay fast results:

1. `palette` finds pages, clusters and guides. Without JavaScript, it renders a full page.
2. `keys` finds the keys that start with the query.
3. `search` scans for other matching keys, one step per request."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api import ClusterError, Denied, Reader, auth
from console.cluster_api.limited_reader import try_limit_to_readable
from console.cluster_api.personal_credentials import recall
from console.domain.byte_text import show
from console.domain.roles import Role
from console.models import Account, Cluster
from console.pages.palette.targets import Group, Target, groups, guide_group
from console.web.access import ConsoleRequest, Who, allow
from console.web.key_search import Search, next_step_url
from console.web.key_urls import InvalidInput, bytes_of, key_url, list_url, page_url
from console.web.layout import remembered
from kvserver.client.key_ranges import prefix_range

QUERY_CHARS_MAX = 2000
KEYS_SHOWN = 8
NAMES_SHOWN = 4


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
        "guides": guide_group(query),
        "go_cluster": cluster,
    }
    searches_keys = bool(query.strip())
    if cluster and cluster.asks_sign_in:
        cluster.credentials = recall(request.session, cluster)
        if cluster.credentials is None:
            # Don't search before the user signs in to etcd, because the search would run with the
            # permissions of the connection's client certificate.
            searches_keys = False
    if not request.headers.get("HX-Request"):
        results = _key_results(account, cluster, query) if cluster and searches_keys else {}
        return render(request, "palette/page.html", context | results)
    if cluster and searches_keys:
        context["keys_url"] = page_url(cluster, "palette_keys", q=query)
    return render(request, "palette/_results.html", context)


@allow(Role.VIEWER)
def keys(request: ConsoleRequest) -> HttpResponse:
    """List the keys that start with the query, and the matching etcd users and roles."""
    query = request.GET.get("q", "")[:QUERY_CHARS_MAX]
    return render(request, "palette/_keys.html", _key_results(request.user, request.cluster, query))


@allow(Role.VIEWER, own_ranges=True)
def search(request: ConsoleRequest) -> HttpResponse:
    """Scan the next part of the keys and list the matches.

    If the search continues, the returned HTML makes the browser request the next step."""
    cluster = request.cluster
    query = request.GET.get("q", "").strip()
    try:
        text = bytes_of(query)
        step = Search.from_query(request.GET).step(request.reader, range(KEYS_SHOWN))
    except InvalidInput as error:
        return render(request, "palette/_search.html", {"trouble": str(error)})
    except ClusterError as error:
        return render(request, "palette/_search.html", {"trouble": error.message})
    context = {
        "step": step,
        # The view `keys` has already listed the keys that start with the text.
        "matches": [match for match in step.matches if not match.key.key.startswith(text)],
        "next_step_url": next_step_url(request, step),
        "search_url": page_url(cluster, "key_search", q=query),
    }
    return render(request, "palette/_search.html", context)


def _key_results(account: Account, cluster: Cluster, query: str) -> dict[str, object]:
    """Return the template context with the matching keys, or with an error message."""
    query = query.strip()
    try:
        prefix = bytes_of(query)
        targets = _keys_starting_with(cluster, prefix)
    except InvalidInput as error:
        return {"trouble": f"Keys weren't searched: {error}."}
    except ClusterError as error:
        return {"trouble": f"Key search failed: {error.message}", "retry": query}
    return {
        "keys": Group("Keys", tuple(targets)),
        "names": Group("Users and roles", tuple(_users_and_roles(account, cluster, query))),
        "query": query,
        "search_url": page_url(cluster, "key_search", q=query),
        "next_step_url": page_url(cluster, "palette_search", q=query),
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
            if len(names) > NAMES_SHOWN:
                label = f"All {len(names)} {noun}s that contain {query}"
                yield Target(label, page_url(cluster, f"{noun}s", q=query), "search")


def _keys_starting_with(cluster: Cluster, prefix: bytes) -> list[Target]:
    """Return links to the first readable keys with this prefix, and a link to the full list.

    Raises `ClusterError` if the read fails for a reason other than missing permissions."""
    try:
        part = try_limit_to_readable(Reader(cluster)).part(prefix_range(prefix), KEYS_SHOWN)
    except Denied:
        return []
    targets = [
        Target(show(key.key), key_url(cluster, key.key), "keys", _note(key.key, prefix), True)
        for key in part.keys
    ]
    if part.count > 1:
        label = f"All {part.count} keys that start with {show(prefix)}"
        targets.append(Target(label, list_url(cluster, prefix), "search"))
    return targets


def _note(key: bytes, prefix: bytes) -> str:
    return "exactly this key" if key == prefix else ""
