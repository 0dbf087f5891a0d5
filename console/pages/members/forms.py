"""Parameters of the members' pages, and functions that they share."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps

from django.http import HttpResponse
from django.urls import reverse

from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest
from console.web.errors import plain
from console.web.redirects import next_path
from kvserver.client.diagnosis import Health, MemberHealth
from kvserver.client.observation import Member

NAME_CHARACTERS_MAX = 200
URLS_CHARACTERS_MAX = 4000
REASON_CHARACTERS_MAX = 500


def health_of(request: ConsoleRequest) -> Health:
    return sampler.snapshot(request.cluster).health


def members_of(health: Health) -> list[Member]:
    return [row.member for row in health.rows]


def row_of(request: ConsoleRequest, health: Health) -> MemberHealth | None:
    """The member that the request names by its hexadecimal id."""
    wanted = value(request, "member")
    return next((row for row in health.rows if wanted and row.member.hex_id == wanted), None)


def with_member(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Adds the cluster's health and the member's row to the arguments of a view of one member.
    Responds with an error if there is no such member."""

    @wraps(view)
    def found(request: ConsoleRequest) -> HttpResponse:
        health = health_of(request)
        row = row_of(request, health)
        return no_such_member(request) if row is None else view(request, health, row)

    return found


def no_such_member(request: ConsoleRequest) -> HttpResponse:
    text = "The address names no member of this cluster. It may have been removed."
    return plain(request, "No such member", text, 404)


def value(request: ConsoleRequest, name: str, characters_max: int = NAME_CHARACTERS_MAX) -> str:
    return (request.POST.get(name) or request.GET.get(name, "")).strip()[:characters_max]


def urls_in(request: ConsoleRequest) -> list[str]:
    """Addresses, one a line or separated by commas, in the order given."""
    text = value(request, "peer_urls", URLS_CHARACTERS_MAX)
    return list(dict.fromkeys(text.replace(",", " ").split()))


def next_in(request: ConsoleRequest) -> str:
    """The next page, if it is a page of a cluster of this console."""
    wanted = next_path(request)
    return wanted if wanted.startswith("/c/") else ""


def back(request: ConsoleRequest) -> str:
    return next_in(request) or reverse("members", args=[request.cluster.slug])
