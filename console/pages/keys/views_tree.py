"""The view that loads the key tree, or one of its branches."""

from __future__ import annotations

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.domain.keys.view_options import ViewOptions
from console.domain.roles import Role
from console.pages.keys.tree_pane import read_tree
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import BadAddress, bytes_of, list_url, number_of


@allow(Role.VIEWER)
def tree(request: ConsoleRequest) -> HttpResponse:
    """Render the key browser's folder tree as an HTML fragment for htmx. If the query has `level`,
    render only the contents of one folder. Requests not made by htmx are redirected to the key
    browser."""
    try:
        view_options = ViewOptions.from_query(request.GET)
        prefix = bytes_of(request.GET.get("prefix", ""))
        start = bytes_of(request.GET.get("start", "")) or None
        pin, level = (number_of(request.GET.get(name, "")) for name in ("pin", "level"))
        chosen = bytes_of(request.GET.get("key", "")) or None
    except BadAddress as error:
        return HttpResponse(str(error), status=400, content_type="text/plain")
    if not request.headers.get("HX-Request"):
        return redirect(list_url(request.cluster, prefix, view_options=view_options))
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    key_tree = read_tree(reader, view_options, prefix, start=start, pin=pin)
    context = {"view_options": view_options, "tree": key_tree, "chosen": chosen, "prefix": prefix}
    if level:
        return render(request, "keys/_branch.html", {**context, "level": level})
    return render(request, "keys/_tree.html", context)
