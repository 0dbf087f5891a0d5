"""Views that enable and disable a cluster's authentication.

Enabling authentication could lock the console out, because a password can't be tested while
authentication is off. The console therefore first creates its own etcd user with the root role, and
saves that user's password. A connection with a limited user keeps it instead, because the accounts
that share the user would otherwise get all keys.

In a cluster created with `keydeck init`, the console has root's certificate and keeps using it. A
restore to an earlier time would remove a new user, and lock the console out."""

from __future__ import annotations

import threading
from itertools import count
from typing import Any

from django import forms
from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import Outcome, note, recorded
from console.cluster_api import ClusterError, Denied, Reader, SignInRejected, auth
from console.cluster_api.identity import connection_user
from console.cluster_api.own_access import own_access
from console.cluster_api.personal_credentials import forget, remember, with_stored_user
from console.domain.roles import Role
from console.domain.users.directory import ROOT, users_by_access
from console.encryption import encrypt
from console.equivalents import users as commands
from console.models import Cluster, PersonalCredentials
from console.pages.users import steps
from console.pages.users.affected_accounts import accounts_using
from console.pages.users.forms import (
    PasswordForm,
    ctl,
    users_context,
    with_error_pages,
)
from console.pages.users.scan import scan_of
from console.pages.users.steps import AuthStep
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import confirmation_error, is_confirmed
from console.web.errors import plain

CONSOLE_USER = "keydeck-console"

_enable_lock = threading.Lock()
"""Prevents a concurrent request from replacing the password that another request has just saved."""


class SwitchForm(PasswordForm):
    """Confirms enabling or disabling authentication.

    The form asks for a password only if the user root must be created."""

    reason = forms.CharField(max_length=500, help_text="For the audit log.")
    creates_root = False

    def needs_password(self) -> bool:
        return self.creates_root


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def enable_auth(request: WriteRequest) -> HttpResponse:
    if request.method != "POST":
        return _preview_or_enable(request)
    if not _enable_lock.acquire(blocking=False):
        text = "Wait a few seconds, then check the result under Access."
        return plain(request, "Another request is enabling authentication", text, 409)
    try:
        return _preview_or_enable(request)
    finally:
        _enable_lock.release()


def _preview_or_enable(request: WriteRequest) -> HttpResponse:
    if auth.is_enabled(request.reader):
        return _redirect_unchanged(request, "on")
    existing_users = auth.user_names(request.reader)
    form = SwitchForm.posted(request)
    form.creates_root = ROOT not in existing_users
    root_password = form.cleaned_data["password"] if form.is_valid() else ""
    plan = _root_steps(request, existing_users, root_password)
    name = password = ""
    limited_user = _limited_user(request)
    if not (limited_user or request.cluster.is_from_init):
        name = _console_user_name(request.cluster, existing_users)
        password = steps.generate_password()
        plan += _console_steps(request, existing_users, name, password)
    if form.is_valid() and is_confirmed(request):
        for step in plan:
            step.apply(request)
        if not limited_user and (name or request.cluster.etcd_user):
            _store_credentials(request, name, password)
        return _enable(request, form, limited_user)
    scan = scan_of(request)
    context: dict[str, Any] = {"steps": plan, "console_user": name, "scan": scan}
    context["limited_user"] = limited_user
    grants = request.cluster.active_grants().filter(needs_own_user=False)
    context["accounts"] = [grant.account.username for grant in grants]
    if scan.directory:
        user_groups = users_by_access(scan.directory)
        context |= {
            "admins": list(dict.fromkeys([ROOT, name or ROOT, *user_groups.admins])),
            "limited": [user for user in user_groups.limited if user not in (ROOT, name)],
            "without": [user for user in user_groups.without if user not in (ROOT, name)],
        }
    return _render_form(request, "enable", form, context)


def _limited_user(request: ConsoleRequest) -> str:
    """Return the connection's shared etcd user if it exists and lacks the root role, or else ""."""
    name = connection_user(request.cluster)
    if request.cluster.asks_sign_in or name in ("", ROOT):
        return ""
    user = auth.get_or_none(auth.user, request.reader, name)
    return name if user and not user.is_admin else ""


def _root_steps(
    request: ConsoleRequest, existing_users: list[str], password: str
) -> list[AuthStep]:
    """Return the missing steps that create the user root and give it the root role.

    The server requires both before it enables authentication (spec/auth.md §3)."""
    grant = steps.grant_role(request, ROOT, ROOT)
    if ROOT not in existing_users:
        return [steps.create_user(request, ROOT, password, "with the password below"), grant]
    return [] if auth.user(request.reader, ROOT).is_admin else [grant]


def _console_user_name(cluster: Cluster, existing_users: list[str]) -> str:
    """Return the name for the console's own etcd user.

    If this connection has created a user before, reuse it. Otherwise choose an unused name, because
    an existing user may belong to another console, which still needs its password."""
    if cluster.etcd_user.startswith(CONSOLE_USER):
        return cluster.etcd_user
    candidates = (f"{CONSOLE_USER}-{number}" if number > 1 else CONSOLE_USER for number in count(1))
    return next(name for name in candidates if name not in existing_users)


def _console_steps(
    request: ConsoleRequest, existing_users: list[str], name: str, password: str
) -> list[AuthStep]:
    step = steps.create_user(request, name, password, "for this console")
    if name in existing_users:
        step = AuthStep(
            f"Generate a new password for {name}",
            "set etcd password",
            name,
            commands.change_password(ctl(request), name),
            lambda writer: auth.change_password(writer, name, password),
        )
    return [step, steps.grant_role(request, name, ROOT)]


def _store_credentials(request: ConsoleRequest, name: str, password: str) -> None:
    """Save the console's etcd user. If `name` is empty, the connection uses its certificate."""
    cluster = request.cluster
    cluster.etcd_user = name
    cluster.etcd_password_encrypted = encrypt(password)
    cluster.save(update_fields=["etcd_user", "etcd_password_encrypted", "changed_at"])
    detail = f"etcd user {name}" if name else "no etcd user"
    note(request, "change connection", cluster.name, detail=detail, cluster=cluster)


def _enable(request: WriteRequest, form: SwitchForm, limited_user: str) -> HttpResponse:
    """Enable authentication, and verify that the console still has access."""
    cluster = request.cluster
    _switch_auth(request, "enable", form)
    try:
        auth.user(Reader(with_stored_user(cluster)), limited_user or ROOT)
    except (Denied, SignInRejected) as error:  # for example, the saved password is wrong
        user = cluster.etcd_user or ROOT
        detail = error.message
        note(
            request,
            "sign in to etcd",
            user,
            outcome=Outcome.REFUSED,
            detail=detail,
            cluster=cluster,
        )
        context = users_context(request, "users", "Authentication is on", "Enable")
        return render(request, "users/shut_out.html", context | {"refusal": error}, status=403)
    messages.success(request, "Authentication is on.")
    if cluster.asks_sign_in:
        _renew_sign_in(request, form.cleaned_data["password"])
    return redirect("own_access" if limited_user else "users", cluster.slug)


def _renew_sign_in(request: ConsoleRequest, root_password: str) -> None:
    """Replace personal credentials that were accepted only because authentication was off. If the
    admin has just chosen root's password, sign them in as root. Otherwise they are asked again."""
    cluster = request.cluster
    if root_password:
        remember(request.session, cluster, PersonalCredentials(ROOT, root_password))
        note(request, "sign in to etcd", ROOT, cluster=cluster)
        messages.info(request, f"You are now signed in to {cluster.name} as root.")
        return
    try:
        auth.try_sign_in(cluster)
    except ClusterError:
        forget(request.session, cluster)


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def disable_auth(request: WriteRequest) -> HttpResponse:
    access = own_access(request.reader)
    if not access.is_enabled:
        return _redirect_unchanged(request, "off")
    form = SwitchForm.posted(request)
    if form.is_valid() and is_confirmed(request) and access.has_full_access:
        _switch_auth(request, "disable", form)
        messages.success(request, "Authentication is off.")
        return redirect("users", request.cluster.slug)
    context = {"access": access, "accounts": accounts_using(request.cluster)}
    return _render_form(request, "disable", form, context)


def _redirect_unchanged(request: ConsoleRequest, state: str) -> HttpResponse:
    messages.info(request, f"Authentication is already {state}.")
    return redirect("users", request.cluster.slug)


def _render_form(
    request: ConsoleRequest, verb: str, form: SwitchForm, extra: dict[str, Any]
) -> HttpResponse:
    context = users_context(request, "users", f"{verb.capitalize()} authentication") | {
        "verb": verb,
        "form": form,
        "confirm_error": confirmation_error(request),
        **extra,
    }
    return render(request, "users/auth.html", context, status=422 if form.is_bound else 200)


def _switch_auth(request: WriteRequest, verb: str, form: SwitchForm) -> None:
    command = ctl(request).line(f"auth {verb}")
    with recorded(request, f"{verb} authentication", request.cluster.name, command=command) as row:
        row.detail = f"reason: {form.cleaned_data['reason']}"
        if verb == "enable":
            auth.enable(request.writer)
        else:
            auth.disable(request.writer)
