"""Views that an open key browser calls to load its folder tree and to detect changes."""

from __future__ import annotations

from django.http import HttpResponse, JsonResponse
from django.shortcuts import redirect, render
from django.template.loader import render_to_string

from console.cluster_api import ClusterError
from console.domain.keys.tree import NODES_MAX, folder_of
from console.domain.keys.view_options import ViewOptions
from console.domain.roles import Role
from console.pages.keys.tree_pane import read_tree
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import InvalidInput, bytes_of, key_of, lease_id, list_url, number_of
from kvserver.client.key_ranges import KeyRange


@allow(Role.VIEWER, own_ranges=True)
def tree(request: ConsoleRequest) -> HttpResponse:
    """Render the key browser's folder tree as an HTML fragment for htmx. Requests not made by htmx
    are redirected to the key browser.

    The query's parameters are:

    - `prefix`: the folder to list, from the key `start` on.
    - `pin`: the revision to read at, unless the view options have a revision.
    - `level`: the depth of the folder's rows in the tree. If given, only these rows are rendered,
      without the parent folders.
    - `key`: the selected key. With `level`, only one row is rendered: this key, or the subfolder
      that contains it."""
    try:
        view_options = ViewOptions.from_query(request.GET)
        prefix = bytes_of(request.GET.get("prefix", ""))
        start = bytes_of(request.GET.get("start", "")) or None
        pin = number_of(request.GET.get("pin", ""))
        level = number_of(request.GET.get("level", ""))
        chosen = bytes_of(request.GET.get("key", "")) or None
    except InvalidInput as error:
        return HttpResponse(str(error), status=400, content_type="text/plain")
    if not request.headers.get("HX-Request"):
        return redirect(list_url(request.cluster, prefix, view_options=view_options))
    nodes_max = NODES_MAX
    if level and chosen:
        start = folder_of(chosen, prefix, view_options.separator) or chosen
        nodes_max = 1
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    key_tree = read_tree(
        reader,
        view_options,
        prefix,
        start=start,
        pin=pin,
        has_parents=not level,
        nodes_max=nodes_max,
    )
    context = {"view_options": view_options, "tree": key_tree, "chosen": chosen, "prefix": prefix}
    if level and key_tree.failure:
        return HttpResponse(headers={"X-Failure": key_tree.failure.code})
    if level:
        return render(request, "keys/_branch.html", {**context, "level": level})
    return render(request, "keys/_tree.html", context)


@allow(Role.VIEWER)
def revisions(request: ConsoleRequest) -> HttpResponse:
    """Return the store's revision and one key's mod_revision, which is 0 for a missing key.

    Open pages poll this view. Unlike a watch, a poll costs the same however many keys change. The
    revisions are strings, because JSON parsers may round 64-bit numbers.

    With the parameter `lease`, also describe that lease's remaining time. A renewal changes no
    revision."""
    name = key_of(request)
    view_options = ViewOptions.from_query(request.GET)
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    lease_hex = request.GET.get("lease")
    try:
        part = reader.part(KeyRange(name, b""), 1)
        lease = reader.lease_time(lease_id(lease_hex)) if lease_hex else None
    except ClusterError as error:
        return JsonResponse({"failure": error.message})
    mod_revision = part.keys[0].mod_revision if part.keys else 0
    result = {"store": str(part.newest), "key": str(mod_revision)}
    if lease:
        result["lease"] = render_to_string("keys/_lease_time.html", {"lease": lease}).strip()
    return JsonResponse(result)
