"""Shows shell commands instead of the membership forms, if another tool manages the members.

On Kubernetes, members must be changed with `kubectl`. The operator would remove a member that the
console has added, and would stop if the console removed a member.

In a cluster created by `keydeck init`, members must be added with `keydeck join`, because only that
command gives a member its certificates."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable
from functools import wraps
from urllib.parse import urlsplit

from django.conf import settings
from django.http import HttpResponse
from django.shortcuts import render
from django.template.defaultfilters import pluralize

from console.models import Cluster
from console.pages.members import forms
from console.web.access import ConsoleRequest
from console.web.layout import page_context
from kvserver.admin.health.facts import Member

JOIN_COMMAND = "keydeck invite | ssh ADDRESS keydeck join"
LEAVE_POINT = "Its machine keeps the cluster's TLS keys until you run “keydeck leave” there."
"""A further consequence of removing a member from a cluster created with `keydeck init`."""
CLUSTER_SIZES = (1, 3, 5, 7)
"""The cluster sizes to suggest. They are odd: 4 members tolerate no more failures than 3."""


def unless_managed(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view that changes the member list.

    If the Kubernetes operator manages the cluster, the view is not called. A page with `kubectl`
    commands is returned instead, with the status 409 after a POST."""

    @wraps(view)
    def wrapper(request: ConsoleRequest) -> HttpResponse:
        return _show_kubectl_commands(request) if request.cluster.managed_as else view(request)

    return wrapper


def unless_from_init(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view that adds or replaces a member. For a cluster created by `keydeck init`, the
    `keydeck join` command is shown instead."""

    @wraps(view)
    def wrapper(request: ConsoleRequest) -> HttpResponse:
        return _show_join(request) if request.cluster.is_from_init else view(request)

    return wrapper


def console_member(cluster: Cluster, members: Iterable[Member]) -> Member | None:
    """Return the member on whose machine this console runs, if it is one of `members`. That is
    known only for a cluster created with `keydeck init`."""
    if cluster.is_from_init:
        for member in members:
            if settings.CONSOLE_ADDRESS in (urlsplit(url).hostname for url in member.peer_urls):
                return member
    return None


def _show_join(request: ConsoleRequest) -> HttpResponse:
    health = forms.health_of(request)
    requested_row = forms.row_of(request, health)
    where = "On a working member, as root"
    replaced = []
    if requested_row:
        replaced = [requested_row.member]
        title = f"Replace {requested_row.member.label}"
        commands = [(where, _replace_command(requested_row.member))]
    elif request.resolver_match and request.resolver_match.url_name == "replace_member":
        replaced = forms.members_of(health) if health.has_member_list else []
        title = "Replace a member"
        commands = [(f"Replace {member.label}", _replace_command(member)) for member in replaced]
        commands = commands or [(where, f"{JOIN_COMMAND} --replace NAME")]
    else:
        title = "Add a member"
        commands = [(where, JOIN_COMMAND)]
    context = page_context("overview", title) | {
        "heading": title,
        "health": health,
        "replaced": replaced,
        "console_member": console_member(request.cluster, replaced),
        "commands": commands,
    }
    status = 409 if request.method == "POST" else 200
    return render(request, "members/join.html", context, status=status)


def _replace_command(member: Member) -> str:
    # Use the ID if the name needs quotes, because the local shell would remove the quotes before
    # ssh passes the command to the remote shell.
    is_plain = shlex.quote(member.label) == member.label
    return f"{JOIN_COMMAND} --replace {member.label if is_plain else member.hex_id}"


def _show_kubectl_commands(request: ConsoleRequest) -> HttpResponse:
    namespace, _, name = request.cluster.managed_as.partition("/")

    def kubectl(*arguments: str) -> str:
        return shlex.join(["kubectl", "-n", namespace, *arguments])

    def scale_to(verb: str, size: int) -> tuple[str, str]:
        label = f"{verb} to {size} member{pluralize(size)}"
        return label, kubectl("scale", "etcdcluster", name, f"--replicas={size}")

    health = forms.health_of(request)
    voters = [member for member in forms.members_of(health) if not member.is_learner]
    requested_row = forms.row_of(request, health)
    scale = []
    larger = [size for size in CLUSTER_SIZES if size > len(voters)]
    smaller = [size for size in CLUSTER_SIZES if size < len(voters)]
    if larger:
        scale.append(scale_to("Grow", min(larger)))
    if smaller:
        scale.append(scale_to("Shrink", max(smaller)))
    member = requested_row.member.name if requested_row and requested_row.member.name else "MEMBER"
    context = page_context("overview", "Change members") | {
        "health": health,
        "resource": name,
        "scale": scale,
        "has_other_copies": len(voters) > 1,
        "replace": [(f"Replace {member}", kubectl("delete", "pvc", member, "--wait=false"))],
        "describe": [("Status and events", kubectl("describe", "etcdcluster", name))],
    }
    status = 409 if request.method == "POST" else 200
    return render(request, "members/managed.html", context, status=status)
