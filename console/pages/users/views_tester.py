"""Views that test whether a user may send a request, show who can access a key range, and list
likely mistakes in users and roles."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import recorded
from console.cluster_api import Denied, auth
from console.cluster_api.identity import connection_user
from console.commands.etcdctl import Unquoted
from console.domain.roles import Role
from console.domain.users.directory import EtcdRole, EtcdUser
from console.domain.users.lint import LEVELS, lint
from console.domain.users.required_permissions import (
    VERBS,
    Answer,
    Requirement,
    checks_whole_watch,
    evaluate,
    requirements_of,
    sufficient_roles,
)
from console.domain.users.spans import SHAPES, Span, span_of
from console.monitoring.sampler import sampler
from console.pages.users.forms import (
    ctl,
    directory_of,
    range_of,
    text_of,
    touching,
    users_context,
    with_error_pages,
)
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import sentence
from console.web.key_urls import BadAddress, lease_id

PIECES_SHOWN = 50
PASSWORDS_TRIED_MAX = 50


@dataclass(frozen=True, slots=True)
class TesterForm:
    """The fields of the tester's form, as entered."""

    user_name: str
    verb: str
    sees_previous: bool
    lease: str


@allow(Role.OPERATOR)
@with_error_pages
def tester(request: ConsoleRequest) -> HttpResponse:
    form = TesterForm(
        text_of(request.GET.get("user", "")),
        request.GET.get("verb", "read"),
        "prev" in request.GET,
        request.GET.get("lease", "").strip(),
    )
    errors: dict[str, str] = {}
    context = _page_context(request, form.user_name, errors) | {
        "verbs": VERBS,
        "form": form,
        "shapes": SHAPES,
        "shape": request.GET.get("shape", "key"),
        "key_text": request.GET.get("key", ""),
        "end_text": request.GET.get("end", ""),
    }
    if "shape" not in request.GET:
        return render(request, "users/tester.html", context)
    if not form.user_name:
        errors["user"] = "Choose a user."
    if form.verb not in VERBS:
        errors["verb"] = "Choose an operation."
    key_and_end = range_of(request.GET, errors)
    if key_and_end and not errors:
        context["span"] = span = span_of(*key_and_end)
        context["verb_words"] = VERBS[form.verb].text
        requirements = _requirements(request, form, span, errors)
        if not errors:
            context |= _answer(request, form.user_name, requirements)
            context["watch_hole"] = _versions_with_watch_bug(request, form.verb, span)
    return render(request, "users/tester.html", context)


def _requirements(
    request: ConsoleRequest, form: TesterForm, span: Span, errors: dict[str, str]
) -> list[Requirement]:
    keys: tuple[bytes, ...] = ()
    if form.verb == "attach" and form.lease:
        try:
            keys = request.reader.lease_time(lease_id(form.lease), has_keys=True).keys
        except BadAddress as error:
            errors["lease"] = sentence(error)
    return requirements_of(form.verb, span, sees_previous=form.sees_previous, lease_keys=keys)


def _versions_with_watch_bug(request: ConsoleRequest, verb: str, span: Span) -> list[str]:
    """If the tested request is an open-ended watch, return the versions of the members that have
    the etcd bug of checking permission only on the watch's first key."""
    if verb != "watch" or span.end is not None:
        return []
    rows = sampler.poll(request.cluster).health.rows
    versions = {row.member.status.version for row in rows if row.member.status}
    return sorted(version for version in versions if not checks_whole_watch(version))


def _page_context(
    request: ConsoleRequest, user_name: str, errors: dict[str, str]
) -> dict[str, Any]:
    try:
        names = auth.user_names(request.reader)
    except Denied:
        names = [name for name in [connection_user(request.cluster)] if name]
    return users_context(request, "permissions") | {
        "names": names,
        "who": user_name,
        "errors": errors,
        "command": ctl(request).line("user get", user_name or "USER", detail=True),
    }


def _answer(request: ConsoleRequest, name: str, requirements: list[Requirement]) -> dict[str, Any]:
    reader = request.reader
    user_roles = auth.roles(reader, auth.user(reader, name).roles)
    answer = evaluate(user_roles, requirements)
    return {
        "answer": answer,
        "held": user_roles,
        "pieces_shown": PIECES_SHOWN,
        "helpful": []
        if answer.is_allowed
        else _roles_that_would_allow(request, user_roles, requirements),
        "missing": _missing(answer),
        "is_enabled": auth.is_enabled(reader),
    }


def _missing(answer: Answer) -> list[tuple[str, Span]]:
    """Return the permission type and the nearest missing range for each unmet requirement."""
    return [
        (requirement.right, decision.nearest_missing)
        for requirement, decision in answer.parts
        if decision.nearest_missing
    ]


def _roles_that_would_allow(
    request: ConsoleRequest, user_roles: list[EtcdRole], requirements: list[Requirement]
) -> list[str]:
    names = {role.name for role in user_roles}
    try:
        others = [role for role in directory_of(request).roles if role.name not in names]
    except Denied:
        return []
    return list(sufficient_roles(user_roles, others, requirements))


@allow(Role.OPERATOR)
@with_error_pages
def who_tester(request: ConsoleRequest) -> HttpResponse:
    errors: dict[str, str] = {}
    params = request.GET
    context = users_context(request, "permissions_who") | {
        "errors": errors,
        "shapes": SHAPES,
        "shape": params.get("shape", "key"),
        "key_text": params.get("key", ""),
        "end_text": params.get("end", ""),
        "command": ctl(request).line("user list"),
    }
    key_and_end = range_of(params, errors) if "shape" in params else None
    if key_and_end:
        context |= touching(request, span_of(*key_and_end))
    return render(request, "users/who.html", context)


@allow(Role.OPERATOR)
@with_error_pages
def findings(request: ConsoleRequest) -> HttpResponse:
    return render(request, "users/findings.html", _findings(request))


def _findings(request: ConsoleRequest) -> dict[str, Any]:
    directory = directory_of(request)
    is_enabled = auth.is_enabled(request.reader)
    found = lint(directory, is_enabled=is_enabled)
    return users_context(request, "findings") | {
        "findings": found,
        "counts": [(level, sum(finding.level == level for finding in found)) for level in LEVELS],
        "directory": directory,
        "is_enabled": is_enabled,
        "tried_max": PASSWORDS_TRIED_MAX,
        "command": ctl(request).line("role list"),
    }


@allow(Role.ADMIN, "POST", writes=True)
@with_error_pages
def try_passwords(request: WriteRequest) -> HttpResponse:
    """Try to sign in as each user with an empty password.

    This is a POST, because a successful attempt creates a token.
    """
    context = _findings(request)
    users: tuple[EtcdUser, ...] = context["directory"].users[:PASSWORDS_TRIED_MAX]
    command = ctl(request).line("endpoint health", Unquoted("# with --user=NAME: for each of them"))
    with recorded(request, "try empty passwords", f"{len(users)} users", command=command) as row:
        results = {user.name: auth.try_empty_password(request.writer, user.name) for user in users}
        found = {
            outcome: [n for n, result in results.items() if result == outcome]
            for outcome in ("open", "none")
        }
        row.detail = f"open: {', '.join(found['open']) or 'none'}"
    context |= {"open": found["open"], "certificate_only": found["none"], "tried": users}
    return render(request, "users/findings.html", context)
