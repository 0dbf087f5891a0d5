"""Pages that show the commands for starting a new member, and for replacing a member.

The console can change the member list, but the user must start the new member's process."""

from __future__ import annotations

import shlex

from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.domain.roles import Role
from console.models import Cluster
from console.monitoring.sampler import sampler
from console.pages.members import forms
from console.pages.members.managed import unless_from_init, unless_managed
from console.web.access import ConsoleRequest, allow
from console.web.help import guide_url
from console.web.key_urls import page_url
from console.web.layout import page_context
from kvserver.admin.health.facts import Server
from kvserver.admin.health.membership_plan import (
    check_name,
    check_urls_unused,
    plan_promote,
    start_flags,
)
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
    members = forms.members_of(health)
    # The cluster learns a member's name only when the member starts, so the session keeps it.
    name_key = f"name of member {member.hex_id}"
    defaults = {"name": request.session.get(name_key, "")}
    form = forms.StartForm(request, defaults | request.GET.dict())
    form.full_clean()
    name = member.name or form.cleaned_data.get("name", "")
    client_url = form.cleaned_data.get("client_url", "")
    flags = start_flags(name or "NAME", member.peer_urls, members, member, client_url)
    client_url = flags["advertise-client-urls"]
    if not member.is_started:
        checks = {
            "name": check_name(name, members),
            "client_url": check_urls_unused([client_url], members),
        }
        for field, check in checks.items():
            if not check.is_met and field not in form.errors:
                form.add_error(field, f"{check.text}.")
        name = form.cleaned_data.get("name", "")
        if name and name != defaults["name"]:
            request.session[name_key] = name
    blocking = [check.text for check in plan_promote(health, row).unmet if check.is_required]
    context = page_context("overview", f"Start {name or member.hex_id}") | {
        "member": member,
        "name": name,
        "form": form,
        "client_url": client_url,
        "commands": _start_commands(cluster, flags),
        "waits_because": blocking[0] if blocking else "",
        "promote_url": page_url(
            cluster, "promote_member", member=member.hex_id, next=request.get_full_path()
        ),
        "may_act": request.role >= Role.OPERATOR and not cluster.is_read_only,
    }
    return render(request, "members/start.html", context)


def _start_commands(cluster: Cluster, flags: dict[str, str]) -> list[tuple[Server, str]]:
    """Return a command for each kind of server in the cluster: Keydeck, etcd or both."""
    flags = {"data-dir": f"{flags['name']}.data"} | flags
    if cluster.tls_certificate and "cert-file" in flags:
        # Require client certificates, because the new member would otherwise accept any client.
        flags |= {"trusted-ca-file": "CLIENT-CA.crt", "client-cert-auth": "true"}
    lines = [f"--{flag}={shlex.quote(value)}" for flag, value in flags.items()]
    servers = sampler.poll(cluster).servers()
    return [(server, " \\\n  ".join([PROGRAMS[server], *lines])) for server in servers]


@allow(Role.OPERATOR)
@unless_managed
@unless_from_init
def replace_member(request: ConsoleRequest) -> HttpResponse:
    """Show the command of the tool that manages the members or, without one, open the guide."""
    return redirect(guide_url("clusters#replace-a-member"))
