"""Request parsing and helpers that the member pages share."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps

from django.http import HttpResponse
from django.urls import reverse

from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest
from console.web.errors import plain
from console.web.redirects import next_path
from kvserver.admin.diagnosis import Health, MemberHealth
from kvserver.admin.observation import Member

NAME_CHARACTERS_MAX = 200
URLS_CHARACTERS_MAX = 4000
REASON_CHARACTERS_MAX = 500


def health_of(request: ConsoleRequest) -> Health:
    return sampler.poll(request.cluster).health


def members_of(health: Health) -> list[Member]:
    return [row.member for row in health.rows]


def row_of(request: ConsoleRequest, health: Health) -> MemberHealth | None:
    """The member that the request names by its hexadecimal id."""
    member_id = value(request, "member")
    return next((row for row in health.rows if member_id and row.member.hex_id == member_id), None)


def with_member(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view so that it also gets the cluster's health and the requested member. If there
    is no such member, an error page is returned instead."""

    @wraps(view)
    def wrapper(request: ConsoleRequest) -> HttpResponse:
        health = health_of(request)
        row = row_of(request, health)
        return no_such_member(request) if row is None else view(request, health, row)

    return wrapper


def no_such_member(request: ConsoleRequest) -> HttpResponse:
    text = "This member was not found in the cluster. It may have been removed."
    return plain(request, "Member not available", text, 404)


def value(request: ConsoleRequest, name: str, characters_max: int = NAME_CHARACTERS_MAX) -> str:
    return (request.POST.get(name) or request.GET.get(name, "")).strip()[:characters_max]


def urls_in(request: ConsoleRequest) -> list[str]:
    """Parse `peer_urls`, which are separated by white space or commas. Duplicates are dropped."""
    text = value(request, "peer_urls", URLS_CHARACTERS_MAX)
    return list(dict.fromkeys(text.replace(",", " ").split()))


def next_in(request: ConsoleRequest) -> str:
    """Return the redirect target `next` if it is a cluster page of this console, or ""."""
    path = next_path(request)
    return path if path.startswith(f"{reverse('home')}c/") else ""


def back(request: ConsoleRequest) -> str:
    return next_in(request) or reverse("overview", args=[request.cluster.slug])
