"""Pages that guide the user through starting a new member and through replacing a member.

The console can change the member list, but the user must start the new member's process. These
pages show the command to run, and work out from the cluster's health which steps are done."""

from __future__ import annotations

import shlex
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.domain.cluster.replacement import follow
from console.domain.roles import Role
from console.models import Cluster
from console.monitoring.sampler import Poll, sampler
from console.pages.members import forms
from console.pages.members.managed import unless_from_init, unless_managed
from console.web.access import ConsoleRequest, allow
from console.web.key_urls import page_url
from console.web.layout import page_context
from kvserver.admin.health.facts import Member, Server
from kvserver.admin.health.membership_plan import check_name, start_flags
from kvserver.admin.health.model import Health, MemberHealth

PROGRAMS = {Server.KEYDECK: "kvserver", Server.ETCD: "etcd"}


@allow(Role.VIEWER)
@unless_managed
@unless_from_init
@forms.with_member
def start_member(request: ConsoleRequest, health: Health, row: MemberHealth) -> HttpResponse:
    """Show the command that starts a newly added member, and its progress to becoming a voter."""
    cluster = request.cluster
    member = row.member
    if not member.peer_urls:
        return forms.no_such_member(request, health)
    form = forms.StartForm.previewed(request)
    form.full_clean()
    name_check = check_name(form.cleaned_data.get("name", ""), forms.members_of(health))
    if not member.is_started and not name_check.is_met:
        form.add_error("name", f"{name_check.text}.")
    name = member.name or form.cleaned_data.get("name", "")
    client_url = form.cleaned_data.get("client_url", "")
    # Reuse the steps of a replacement. The ID 0 means that there is no old member.
    progress = follow(health, 0, name, member.peer_urls, member.id)
    shown_step_names = ("start", "promote") if member.is_learner else ("start",)
    promote_url = page_url(
        cluster, "promote_member", member=member.hex_id, next=request.get_full_path()
    )
    context = page_context("overview", f"Start {name or member.hex_id}") | {
        "member": member,
        "name": name,
        "form": form,
        "found": progress,
        "steps": [step for step in progress.steps if step.name in shown_step_names],
        "links": {"promote": promote_url},
        "may_act": request.role >= Role.OPERATOR and not cluster.is_read_only,
        **start_command_context(cluster, sampler.poll(cluster), member, name, client_url),
    }
    return render(request, "members/start.html", context)


def start_command_context(
    cluster: Cluster, poll: Poll, member: Member, name: str, client_url: str = ""
) -> dict[str, Any]:
    """Return the template context with the commands that start `member`.

    There is one command for each kind of server in the cluster: Keydeck, etcd or both."""
    members = forms.members_of(poll.health)
    flags = start_flags(name or "NAME", member.peer_urls, members, member, client_url)
    if cluster.tls_certificate and "cert-file" in flags:
        # Require client certificates, because the new member would otherwise accept any client.
        flags |= {"trusted-ca-file": "CLIENT-CA.crt", "client-cert-auth": "true"}
    all_flags = {"data-dir": f"{name or 'NAME'}.data"} | flags
    lines = [f"--{flag}={shlex.quote(value)}" for flag, value in all_flags.items()]
    return {
        "client_url": flags["advertise-client-urls"],
        "start_lines": [
            (server, " \\\n  ".join([PROGRAMS[server], *lines])) for server in poll.servers()
        ],
    }


@allow(Role.OPERATOR)
@unless_managed
@unless_from_init
def replace_member(request: ConsoleRequest) -> HttpResponse:
    """Show the assistant that guides the user through replacing a member."""
    return render(request, "members/replace.html", _replacement_context(request))


@allow(Role.OPERATOR)
def replace_live(request: ConsoleRequest) -> HttpResponse:
    return render(request, "members/_replace.html", _replacement_context(request))


def _replacement_context(request: ConsoleRequest) -> dict[str, Any]:
    poll = sampler.poll(request.cluster)
    health = poll.health
    form = forms.ReplaceForm.previewed(request)
    old_hex_id = form["member"].value() or ""
    name = form["name"].value() or ""
    label = form["label"].value() or ""
    urls = form.cleaned_data["peer_urls"] if form.is_valid() else []
    old_id = _member_id(old_hex_id)
    new_hex_id = form["added"].value() or ""
    progress = follow(health, old_id, name, urls, _member_id(new_hex_id))
    is_named = bool(old_id and urls and health.has_member_list)
    for check in progress.unmet:
        if is_named and check.is_required:
            form.add_error("name" if check.name == "name-unused" else "peer_urls", f"{check.text}.")
    name = progress.name
    if progress.old:
        label = progress.old.member.label
    if progress.new:
        new_hex_id = progress.new.member.hex_id
    listed = [row for row in health.rows if row.member.hex_id]
    choices = {row.member.hex_id: f"{row.member.label} · {row.state}" for row in listed}
    if old_hex_id and not progress.old and health.has_member_list:
        choices[old_hex_id] = f"{label or old_hex_id} · removed"
    form.fields["member"].widget.choices = [("", "Choose a member"), *choices.items()]
    cluster = request.cluster
    params = {"member": old_hex_id, "label": label, "name": name, "peer_urls": "\n".join(urls)}
    if new_hex_id:
        params["added"] = new_hex_id
    return_url = page_url(cluster, "replace_member", **params)
    return page_context("overview", "Replace a member") | {
        "health": health,
        "label": label,
        "name": name,
        "form": form,
        "is_named": is_named and progress.is_possible,
        "found": progress,
        "live_url": page_url(cluster, "replace_live", **params),
        "links": {
            "remove": page_url(cluster, "remove_member", member=old_hex_id, next=return_url),
            "add": page_url(
                cluster, "add_member", name=name, peer_urls="\n".join(urls), next=return_url
            ),
            "promote": page_url(cluster, "promote_member", member=new_hex_id, next=return_url),
        },
        **(start_command_context(cluster, poll, progress.new.member, name) if progress.new else {}),
        "may_act": not request.cluster.is_read_only,
    }


def _member_id(hex_id: str) -> int:
    try:
        return int(hex_id, 16)
    except ValueError:
        return 0
