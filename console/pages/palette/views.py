"""The palette: go anywhere by name. A fragment for the dialog, a page without scripts."""

from __future__ import annotations

import time

from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api import ClusterError, Denied, Reader
from console.cluster_api.personal_credentials import recall
from console.domain.byte_text import show
from console.domain.keys.search import Needle, scan
from console.domain.paging import EVERYTHING
from console.domain.roles import Role
from console.models import Account, Cluster
from console.pages.palette.targets import Group, Target, groups, visited_targets
from console.web.access import ConsoleRequest, Who, allow
from console.web.key_urls import BadAddress, bytes_of, key_url, list_url, page_url
from console.web.layout import remembered, visible_clusters
from kvserver.client.key_ranges import prefix_range

QUERY_CHARS_MAX = 2000
KEYS_SHOWN = 8
CONTAINING_SECONDS_MAX = 0.5


@allow(Who.SIGNED_IN)
def palette(request: ConsoleRequest) -> HttpResponse:
    """Targets that need no request to a cluster. Keys are requested separately, so that a slow
    cluster doesn't delay the others."""
    account = request.user
    clusters = visible_clusters(account)
    wanted = request.GET.get("cluster", "")
    cluster = next((one for one in clusters if one.slug == wanted), None)
    cluster = cluster or remembered(request, clusters)
    query = request.GET.get("q", "")[:QUERY_CHARS_MAX]
    context = {
        "title": "Go to",
        "crumbs": [("Go to", None)],
        "query": query,
        "groups": groups(account, clusters, cluster, query),
        "go_cluster": cluster,
    }
    if cluster and cluster.asks_sign_in:
        cluster.credentials = recall(request.session, cluster)
    asks_keys = cluster is not None and bool(query.strip())
    if not request.headers.get("HX-Request"):
        found = _found(account, cluster, query) if cluster and asks_keys else {}
        return render(request, "palette/page.html", context | found)
    if cluster and asks_keys:
        context["keys_url"] = page_url(cluster, "palette_keys", q=query)
    return render(request, "palette/_results.html", context)


@allow(Role.VIEWER)
def keys(request: ConsoleRequest) -> HttpResponse:
    """The keys that begin with the input, an exact match first, then others that contain it."""
    query = request.GET.get("q", "")[:QUERY_CHARS_MAX]
    return render(request, "palette/_keys.html", _found(request.user, request.cluster, query))


def _found(account: Account, cluster: Cluster, query: str) -> dict[str, object]:
    """The group of keys, or why there is none."""
    try:
        prefix = bytes_of(query)
        part = Reader(cluster).part(prefix_range(prefix), KEYS_SHOWN)
    except BadAddress as error:
        return {"trouble": f"Not looked for as a key: {error}."}
    except Denied:
        return {"trouble": f"You may not read the keys that begin with {show(prefix)}."}
    except ClusterError as error:
        return {"trouble": f"Keys were not found: {error.code} {error.message}", "retry": query}
    targets = [
        Target(show(key.key), key_url(cluster, key.key), "keys", _note(key.key, prefix), True)
        for key in part.keys
    ]
    if part.count > 1:
        label = f"All {part.count} keys that begin with {show(prefix)}"
        targets.append(Target(label, list_url(cluster, prefix), "search"))
    if part.count < KEYS_SHOWN:
        # A short scan doesn't find every key of a large cluster, but these are known.
        targets += [
            visited
            for visited in visited_targets(account, cluster)
            if query.lower() in visited.label.lower()
            and visited.url not in {p.url for p in targets}
        ]
        targets += [
            found
            for found in _containing(cluster, prefix, KEYS_SHOWN - part.count)
            if found.url not in {target.url for target in targets}
        ]
    search = page_url(cluster, "key_search", q=query, case="1")
    return {"keys": Group("Keys", tuple(targets)), "query": query, "search_url": search}


def _containing(cluster: Cluster, text: bytes, limit: int) -> list[Target]:
    """Keys with the text anywhere but at their beginning, as far as a short scan finds them."""
    deadline = time.monotonic() + CONTAINING_SECONDS_MAX
    step = scan(
        Reader(cluster).part,
        EVERYTHING,
        Needle(text, ignores_case=True),
        is_out_of_time=lambda: time.monotonic() > deadline,
    )
    found = [match.key.key for match in step.matches if not match.key.key.startswith(text)]
    return [Target(show(key), key_url(cluster, key), "keys", "", True) for key in found[:limit]]


def _note(key: bytes, prefix: bytes) -> str:
    return "exactly this key" if key == prefix else ""
