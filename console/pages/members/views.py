"""The start command for a new member, and the replacement assistant."""

from __future__ import annotations

import shlex
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.domain.cluster.membership_plan import start_flags
from console.domain.cluster.replacement import follow
from console.domain.roles import Role
from console.pages.members import forms
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import page_url
from console.web.layout import page_context
from kvserver.admin.diagnosis import Health, MemberHealth
from kvserver.admin.observation import Member

PROGRAMS = (("Keydeck", "kvserver"), ("etcd", "etcd"))


@allow(Role.VIEWER)
@forms.with_member
def start_member(request: ConsoleRequest, health: Health, row: MemberHealth) -> HttpResponse:
    """Show the command line that starts a newly added member."""
    name = request.GET.get("name") or row.member.name
    context = page_context("overview", f"Start {name or row.member.hex_id}") | {
        "row": row,
        "member": row.member,
        "name": name,
        "next": forms.next_in(request),
        **start_command_context(health, row.member, name),
    }
    return render(request, "members/start.html", context)


def start_command_context(health: Health, member: Member, name: str) -> dict[str, Any]:
    flags = start_flags(name or "NAME", member.peer_urls, forms.members_of(health), member)
    all_flags = {"data-dir": f"{name or 'NAME'}.data"} | flags
    lines = [f"--{flag}={shlex.quote(value)}" for flag, value in all_flags.items()]
    return {
        "flags": flags,
        "start_lines": [(label, " \\\n  ".join([program, *lines])) for label, program in PROGRAMS],
    }


@allow(Role.OPERATOR)
def replace_member(request: ConsoleRequest) -> HttpResponse:
    """Show the assistant that guides the user through replacing a member."""
    return render(request, "members/replace.html", _replacement(request))


@allow(Role.OPERATOR)
def replace_live(request: ConsoleRequest) -> HttpResponse:
    return render(request, "members/_replace.html", _replacement(request))


def _replacement(request: ConsoleRequest) -> dict[str, Any]:
    health = forms.health_of(request)
    form = forms.ReplaceForm.previewed(request)
    old, name, label = (form[field].value() or "" for field in ("member", "name", "label"))
    urls = form.cleaned_data["peer_urls"] if form.is_valid() else []
    try:
        old_id = int(old, 16)
    except ValueError:
        old_id = 0
    progress = follow(health, old_id, name, urls)
    if progress.old:
        label = progress.old.member.label
    cluster = request.cluster
    params = {"member": old, "label": label, "name": name, "peer_urls": "\n".join(urls)}
    return_url = page_url(cluster, "replace_member", **params)
    return page_context("overview", "Replace a member") | {
        "health": health,
        "rows": health.rows,
        "old": old,
        "label": label,
        "name": name,
        "form": form,
        "is_named": bool(old_id and name and urls and health.has_member_list),
        "found": progress,
        "live_url": page_url(cluster, "replace_live", **params),
        "links": {
            "remove": page_url(cluster, "remove_member", member=old, next=return_url),
            "add": page_url(
                cluster, "add_member", name=name, peer_urls="\n".join(urls), next=return_url
            ),
            "promote": page_url(
                cluster,
                "promote_member",
                member=progress.new.member.hex_id if progress.new else "",
                next=return_url,
            ),
        },
        **(start_command_context(health, progress.new.member, name) if progress.new else {}),
        "may_act": not request.cluster.is_read_only,
    }
