"""Pages that don't need the root role: the current user's roles, and who can access a key."""

from __future__ import annotations

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.cluster_api import Denied
from console.cluster_api.own_access import own_access as access_of
from console.cluster_api.own_access import recent_access
from console.domain.roles import Role
from console.domain.users.directory import range_access, ranges_by_right
from console.pages.keys.context import key_tab_context
from console.pages.users.forms import ctl, range_access_context, users_context, with_error_pages
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import key_of
from kvserver.client.key_ranges import one_key


@allow(Role.VIEWER)
@with_error_pages
def access(request: ConsoleRequest) -> HttpResponse:
    """Open the first tab of the Access page that the account and its etcd user may see."""
    may_list = request.role >= Role.OPERATOR and recent_access(request.reader).has_full_access
    return redirect("users" if may_list else "own_access", request.cluster.slug)


@allow(Role.VIEWER)
@with_error_pages
def own_access(request: ConsoleRequest) -> HttpResponse:
    access = access_of(request.reader)
    command = ctl(request).line("user get", access.name or "USER", detail=True)
    context = users_context(request, "own_access") | {
        "access": access,
        "reach": ranges_by_right(list(access.roles)),
        "command": command,
    }
    return render(request, "users/own.html", context)


@allow(Role.VIEWER, own_ranges=True)
@with_error_pages
def key_access(request: ConsoleRequest) -> HttpResponse:
    """Show whether the current etcd user can access a key. Operators who may list etcd's users also
    see which other users can."""
    key = key_of(request)
    span = one_key(key)
    access = access_of(request.reader)
    context = users_context(request, "own_access") | key_tab_context(request, key, "access")
    context |= {
        "access": access,
        "mine": range_access(access.name, access.roles, span),
        "span": span,
        "is_enabled": access.is_enabled,
        "command": ctl(request).line("user list"),
    }
    if request.role >= Role.OPERATOR:
        try:
            context |= range_access_context(request, span)
        except Denied as error:
            context["denied"] = error
    return render(request, "users/key_access.html", context)
