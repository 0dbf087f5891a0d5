"""Members: the list with what may be done to each, and how one that was added is started."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.domain.cluster.membership_plan import quorum_of, start_flags
from console.domain.cluster.replacement import follow
from console.domain.roles import Role
from console.pages.members import forms
from console.pages.overview.context import health_now
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import page_url
from console.web.layout import page_context
from kvserver.client.diagnosis import Health, MemberHealth
from kvserver.client.observation import Member

PROGRAMS = (("Keydeck", "python -m kvserver"), ("etcd", "etcd"))


@allow(Role.VIEWER)
def members(request: ConsoleRequest) -> HttpResponse:
    context = page_context("members") | live_context(request)
    context["command"] = etcdctl_for(request.cluster).line("member list", w="table")
    context["may_list_clients"] = request.role >= Role.OPERATOR
    return render(request, "members/page.html", context)


@allow(Role.VIEWER)
def members_live(request: ConsoleRequest) -> HttpResponse:
    """The live region alone, for the poll."""
    return render(request, "members/_live.html", live_context(request))


def live_context(request: ConsoleRequest) -> dict[str, Any]:
    health, rows = health_now(request.cluster)
    may_act = request.role >= Role.OPERATOR and not request.cluster.is_read_only
    return {
        "health": health,
        "rows": rows,
        "quorum": quorum_of(health.rows),
        "may_act": may_act,
        "why_not": "The connection is read-only"
        if request.cluster.is_read_only
        else "This needs the role operator",
    }


@allow(Role.VIEWER)
@forms.with_member
def start_member(request: ConsoleRequest, health: Health, row: MemberHealth) -> HttpResponse:
    """The flags to start an added member, ready to copy."""
    name = forms.value(request, "name") or row.member.name
    context = page_context("members", f"Start {name or row.member.hex_id}") | {
        "row": row,
        "member": row.member,
        "name": name,
        "next": forms.next_in(request),
        **started_by(health, row.member, name),
    }
    return render(request, "members/start.html", context)


def started_by(health: Health, member: Member, name: str) -> dict[str, Any]:
    flags = start_flags(name or "NAME", member.peer_urls, forms.members_of(health), member)
    lines = [f"--{flag}={value}" for flag, value in flags.items()]
    return {
        "flags": flags,
        "start_lines": [
            (label, " \\\n  ".join([program, f"--data-dir={name or 'NAME'}.data", *lines]))
            for label, program in PROGRAMS
        ],
    }


@allow(Role.OPERATOR)
def replace_member(request: ConsoleRequest) -> HttpResponse:
    """The assistant that replaces a member: its choice, the replacement, and the progress."""
    return render(request, "members/replace.html", _replacement(request))


@allow(Role.OPERATOR)
def replace_live(request: ConsoleRequest) -> HttpResponse:
    return render(request, "members/_replace.html", _replacement(request))


def _replacement(request: ConsoleRequest) -> dict[str, Any]:
    health = forms.health_of(request)
    old, name, urls = (
        forms.value(request, "member"),
        forms.value(request, "name"),
        forms.urls_in(request),
    )
    label = forms.value(request, "label")
    try:
        old_id = int(old, 16)
    except ValueError:
        old_id = 0
    found = follow(health, old_id, name, urls)
    if found.old:
        label = found.old.member.label
    cluster = request.cluster
    asked = {"member": old, "label": label, "name": name, "peer_urls": "\n".join(urls)}
    own = page_url(cluster, "replace_member", **asked)
    return page_context("members", "Replace a member") | {
        "health": health,
        "rows": health.rows,
        "old": old,
        "label": label,
        "name": name,
        "peer_urls": "\n".join(urls),
        "is_named": bool(old_id and name and urls),
        "found": found,
        "live_url": page_url(cluster, "replace_live", **asked),
        "links": {
            "remove": page_url(cluster, "remove_member", member=old, next=own),
            "add": page_url(cluster, "add_member", name=name, peer_urls="\n".join(urls), next=own),
            "promote": page_url(
                cluster,
                "promote_member",
                member=found.new.member.hex_id if found.new else "",
                next=own,
            ),
        },
        **(started_by(health, found.new.member, name) if found.new else {}),
        "may_act": not request.cluster.is_read_only,
    }
