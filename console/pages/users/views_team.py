"""Gives a team access to a prefix: its role, the permission and its users, in one form.

The steps follow from the cluster's current state, so the same form adds users to a team later, and
continues after a failure.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from django.http import HttpResponse, QueryDict
from django.shortcuts import render

from console.cluster_api import ClusterError, auth
from console.cluster_api.own_access import count_keys
from console.commands import users as commands
from console.domain.byte_text import show
from console.domain.roles import Role
from console.domain.users.directory import KINDS, ROOT, EtcdRole, Permission
from console.pages.users import steps
from console.pages.users.forms import (
    bounds_text,
    ctl,
    directory_of,
    new_name,
    range_of,
    users_context,
    with_error_pages,
)
from console.pages.users.steps import AuthStep
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import form_again

ACCESS = {"readwrite": "Read and write", "read": "Read only"}
USERS_MAX = 50


@dataclass(frozen=True, slots=True)
class Team:
    role: str
    permission: Permission
    users: tuple[str, ...]


@allow(Role.ADMIN, "GET", "POST", writes=True)
@with_error_pages
def team_access(request: WriteRequest) -> HttpResponse:
    """Show the form and, once it is filled in, the preview. POST applies the previewed steps."""
    fields = request.POST if request.method == "POST" else request.GET
    errors: dict[str, str] = {}
    team = _team_of(fields, errors) if "name" in fields else None
    context = users_context(request, "roles", "Give a team access") | {
        "fields": fields,
        "kinds": ACCESS,
        "errors": errors,
        "is_enabled": auth.is_enabled(request.reader),
        "user_names": auth.user_names(request.reader)[:USERS_MAX],
    }
    if team is None:
        return render(request, "users/team.html", context, status=422 if errors else 200)
    context |= _preview(request, team)
    if request.method != "POST":
        return render(request, "users/team.html", context)
    if fields.get("digest") != context["digest"]:
        return render(request, "users/team.html", context | {"is_stale": True}, status=409)
    return _apply(request, context)


def _team_of(fields: QueryDict, errors: dict[str, str]) -> Team | None:
    role = new_name(fields.get("name", "").strip(), errors)
    if role == ROOT:
        errors["name"] = "The root role has access to all keys. Choose another name."
    prefix, kind = fields.get("key", ""), fields.get("kind", "")
    bounds = range_of({"shape": "prefix", "key": prefix}, errors)
    if not prefix:
        errors["key"] = "Enter a prefix, such as /teams/payments/."
    if kind not in ACCESS:
        errors["kind"] = "Choose an access level."
    problems: dict[str, str] = {}
    words = filter(None, re.split(r"[\s,]+", fields.get("users", "")))
    users = tuple(dict.fromkeys(new_name(word, problems) for word in words))
    if problems or len(users) > USERS_MAX:
        errors["users"] = problems.get("name", f"Enter at most {USERS_MAX} users.")
    return Team(role, Permission(kind, *bounds), users) if bounds and not errors else None


def _preview(request: ConsoleRequest, team: Team) -> dict[str, Any]:
    role: EtcdRole | None = auth.get_or_none(auth.role, request.reader, team.role)
    held = role.permissions if role else ()
    existing = {user.name: user for user in auth.users(request.reader, list(team.users))}
    passwords = {name: steps.generate_password() for name in team.users if name not in existing}
    plan = [] if role else [_create_role(request, team.role)]
    if team.permission not in held:
        plan.append(_grant_permission(request, team))
    for name in team.users:
        if name in passwords:
            note = "with a generated password"
            plan.append(steps.create_user(request, name, passwords[name], note))
        if name in passwords or team.role not in existing[name].roles:
            plan.append(steps.grant_role(request, name, team.role))
    holders = directory_of(request).holders_of(team.role) if role else ()
    others = [permission for permission in held if permission != team.permission]
    return {
        "team": team,
        "steps": plan,
        "passwords": passwords,
        "count": count_keys(request.reader, team.permission.span),
        "is_folder": team.permission.key.endswith(b"/"),
        "replaced": [other for other in others if other.span == team.permission.span],
        "other_permissions": [other for other in others if other.span != team.permission.span],
        "other_holders": [name for name in holders if name not in team.users],
        "digest": steps.digest(plan, held),
        "command": steps.script([step.command for step in plan]) if plan else None,
    }


def _create_role(request: ConsoleRequest, name: str) -> AuthStep:
    return AuthStep(
        f"Create role {show(name.encode())}",
        "create etcd role",
        name,
        ctl(request).line("role add", name),
        lambda writer: auth.add_role(writer, name),
    )


def _grant_permission(request: ConsoleRequest, team: Team) -> AuthStep:
    access = f"{KINDS[team.permission.kind]} keys {bounds_text(team.permission)}"
    return AuthStep(
        f"Allow the role to {access}",
        "grant permission",
        f"{team.role}: {access}",
        commands.grant_permission(ctl(request), team.role, team.permission),
        lambda writer: auth.grant_permission(writer, team.role, team.permission),
    )


def _apply(request: WriteRequest, context: dict[str, Any]) -> HttpResponse:
    """Apply the steps. The passwords of created users are shown even if a later step fails."""
    done: list[AuthStep] = []
    created: list[tuple[str, str]] = []
    context |= {"done": done, "created": created}
    for step in context["steps"]:
        if step.action == "create etcd user":
            # Listed before the call, because the user may exist even if no response arrives.
            created.append((step.target, context["passwords"][step.target]))
        try:
            step.apply(request)
        except ClusterError as error:
            context |= {"failed": step, "query": _query(request)}
            return form_again(request, "users/team_done.html", error, context)
        done.append(step)
    return render(request, "users/team_done.html", context)


def _query(request: ConsoleRequest) -> str:
    """The submitted fields as a query string, which opens the preview of the remaining steps."""
    fields = request.POST.copy()
    for name in ("csrfmiddlewaretoken", "digest"):
        fields.pop(name, None)
    return fields.urlencode()
