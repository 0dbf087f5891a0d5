"""Pages without the role root: the user's own roles, and who can access a key as far as it may be
known."""

from __future__ import annotations

from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api import Denied
from console.cluster_api.own_access import own_access as access_of
from console.domain.roles import Role
from console.domain.users.directory import range_access, reach, readable
from console.domain.users.spans import span_of
from console.pages.keys.context import key_context
from console.pages.users.forms import ctl, touching, users_context, with_error_pages
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import key_of


@allow(Role.VIEWER)
@with_error_pages
def own_access(request: ConsoleRequest) -> HttpResponse:
    found = access_of(request.reader)
    line = ctl(request).line("user get", found.name or "USER", detail=True)
    context = users_context(request, "own_access") | {
        "access": found,
        "reach": reach(list(found.roles)),
        "roots": readable(found.roles),
        "command": line,
    }
    return render(request, "users/own.html", context)


@allow(Role.VIEWER)
@with_error_pages
def key_access(request: ConsoleRequest) -> HttpResponse:
    """Who can access this key: the own user always, all users for operators with permission to list
    them."""
    key = key_of(request)
    span = span_of(key, b"")
    found = access_of(request.reader)
    context = users_context(request, "own_access") | key_context(key)
    context |= {
        "tab": "access",
        "access": found,
        "mine": range_access(found.name, found.roles, span),
        "span": span,
        "is_enabled": found.is_enabled,
        "command": ctl(request).line("user list"),
    }
    if request.role >= Role.OPERATOR:
        try:
            context |= touching(request, span)
        except Denied as error:
            context["denied"] = error
    return render(request, "users/key_access.html", context)
