"""Views that list the cluster's clients, their watches and the busiest keys, and that close a
connection or cancel a watch."""

from __future__ import annotations

from typing import Any

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.audit_log import etcdctl_for, recorded
from console.cluster_api.connected_clients import (
    BusyKey,
    busy_keys,
    cancel_watch,
    connected_clients,
    disconnect,
    missing_members,
)
from console.domain.byte_text import describe_range
from console.domain.roles import Role
from console.pages.members import forms
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import attempt, plain
from console.web.key_urls import query_url
from console.web.layout import page_context
from kvserver.admin.health.facts import Member
from kvserver.client.key_ranges import FROM_NUL, KeyRange

COUNT_SECONDS = 3
"""How long requests are counted to find the busiest keys."""


def _members(request: ConsoleRequest) -> list[Member]:
    return forms.members_of(forms.health_of(request))


def _kvctl(request: ConsoleRequest, name: str, *operands: str, **flags: Any) -> str:
    """Return a kvctl command line. etcdctl has no commands for Keydeck's client service."""
    return (
        etcdctl_for(request.cluster).line(name, *operands, **flags).replace("etcdctl", "kvctl", 1)
    )


@allow(Role.OPERATOR)
def clients(request: ConsoleRequest) -> HttpResponse:
    address = request.GET.get("address", "")
    operands = [address] if address else []
    command = _kvctl(request, "clients list", *operands)
    page = page_context("overview", address or "Clients") | {"command": command, "address": address}
    members = _members(request)
    with attempt("Listing the clients", **page):
        result = connected_clients(request.cluster, members, address)
    connected = result.items if result else None
    # One client is connected to one member, so nothing is missing once that client is found.
    is_found = address and connected
    missing = missing_members(members, result.unanswered) if result and not is_found else []
    watches = [
        (f"{watch.stream_id}/{watch.watch_id}", _range_words(watch.key, watch.range_end))
        for watch in (connected[0].watches if address and connected else ())
    ]
    listed = [member.label for member in members if member.status and member.label not in missing]
    context = {"connected": connected, "watches": watches, "missing": missing, "listed": listed}
    return render(request, "members/clients.html", page | context)


def _range_words(key: bytes, end: bytes) -> str:
    return describe_range(KeyRange.of(key or FROM_NUL, end))  # a watch accepts an empty key


@allow(Role.OPERATOR)
def busiest_keys(request: ConsoleRequest) -> HttpResponse:
    """Show the keys with the most requests.

    Counting takes a few seconds, so the page loads without the result and fetches it in a second
    request with the parameter `count`."""
    command = _kvctl(request, "top", interval=str(COUNT_SECONDS))
    page = page_context("overview", "Busiest keys") | {"command": command, "seconds": COUNT_SECONDS}
    if "count" not in request.GET:
        return render(request, "members/busiest_keys.html", page)
    members = _members(request)
    with attempt("Counting requests by key", **page):
        result = busy_keys(request.cluster, members, COUNT_SECONDS)
    context = {
        "is_counted": True,
        "rows": [_key_row(busy) for busy in result.items] if result else None,
        "missing": missing_members(members, result.unanswered) if result else [],
    }
    return render(request, "members/busiest_keys.html", page | context)


def _key_row(busy: BusyKey) -> dict[str, Any]:
    """Return a table row for a busy key or range. Only single keys have a page to link to."""
    return {
        "key": None if busy.range_end else busy.key,
        "words": _range_words(busy.key, busy.range_end),
        "reads": busy.reads / COUNT_SECONDS,
        "writes": busy.writes / COUNT_SECONDS,
    }


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def end_client(request: WriteRequest) -> HttpResponse:
    """Close a client's connection, or cancel one of its watches if the request names one."""
    address = request.GET.get("address", "")
    watch = request.GET.get("watch", "")
    stream_id, _, watch_id = watch.partition("/")
    has_valid_ids = stream_id.isdecimal() and watch_id.isdecimal()
    if not address or (watch and not has_valid_ids):
        return plain(request, "Invalid client address", "Choose a client from the list.", 400)
    subcommand = "clients cancel-watch" if watch else "clients disconnect"
    operands = [address, watch] if watch else [address]
    command = _kvctl(request, subcommand, *operands)
    page = page_context("overview", "Cancel watch" if watch else "Disconnect client")
    clients_url = reverse("clients", args=[request.cluster.slug])
    if request.method != "POST":
        context = {"address": address, "watch": watch, "cancel_url": clients_url}
        return render(request, "members/end_client.html", page | context)
    action = "cancel watch" if watch else "disconnect client"
    with (
        attempt(page["title"], **page),
        recorded(request, action, " ".join(operands), command=command),
    ):
        if watch:
            cancel_watch(request.cluster, _members(request), address, int(stream_id), int(watch_id))
        else:
            disconnect(request.cluster, _members(request), address)
    done = "Cancelled the watch." if watch else f"Disconnected {address}."
    messages.success(request, done)
    return redirect(query_url(clients_url, address=address) if watch else clients_url)
