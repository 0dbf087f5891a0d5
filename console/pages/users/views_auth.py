"""Views that enable and disable etcd's authentication, after safety checks.

A password can't be tested while authentication is off. To avoid locking itself out, the console
offers to first set its etcd user's password to the one it has stored."""

from __future__ import annotations

from functools import partial

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.audit_log import Outcome, note, recorded
from console.cluster_api import ClusterError, Denied, auth
from console.cluster_api.identity import connection_user
from console.cluster_api.personal_credentials import password_of
from console.commands import users as commands
from console.domain.roles import Role
from console.domain.users.directory import ROOT, EtcdUser
from console.domain.users.preflight import (
    Check,
    Identity,
    before_disabling,
    before_enabling,
    losses,
)
from console.pages.users.forms import access_url, ctl, directory_of, users_context, with_error_pages
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.key_urls import query_url


@allow(Role.ADMIN, "GET", "POST", writes=True)
@with_error_pages
def enable_auth(request: WriteRequest) -> HttpResponse:
    if auth.is_enabled(request.reader):
        return _redirect_unchanged(request, "on")
    identity = identity_of(request)
    directory = directory_of(request)
    checks = before_enabling(_find_user(request, ROOT), identity)
    extra = {"losses": losses(directory), "directory": directory, "own_identity": identity}
    return _confirm_switch(request, "enable", checks, extra)


@allow(Role.ADMIN, "GET", "POST", writes=True)
@with_error_pages
def disable_auth(request: WriteRequest) -> HttpResponse:
    if not auth.is_enabled(request.reader):
        return _redirect_unchanged(request, "off")
    identity = identity_of(request)
    return _confirm_switch(
        request, "disable", before_disabling(identity), {"own_identity": identity}
    )


def identity_of(request: ConsoleRequest) -> Identity:
    """Return the etcd user that the connection authenticates as, and by which method.

    A password takes precedence over a certificate, because etcd checks the token first
    (spec/auth.md §6).
    """
    cluster = request.cluster
    name = connection_user(cluster)
    method = "nothing"
    if cluster.user_name:
        method = "password" if password_of(cluster) else "nothing"
    elif name:
        method = "certificate"
    return Identity(name, method, _find_user(request, name))


def _find_user(request: ConsoleRequest, name: str) -> EtcdUser | None:
    """The user; None if it doesn't exist or the connection may not see it."""
    if not name:
        return None
    try:
        return auth.user(request.reader, name)
    except ClusterError as error:
        if auth.is_absent(error) or error.code == "PERMISSION_DENIED":
            return None
        raise


def _redirect_unchanged(request: ConsoleRequest, state: str) -> HttpResponse:
    messages.info(request, f"Authentication is {state} already.")
    return redirect("users", request.cluster.slug)


def _confirm_switch(
    request: WriteRequest, verb: str, checks: list[Check], extra: dict[str, object]
) -> HttpResponse:
    is_ready = all(check.is_met for check in checks)
    reason = request.POST.get("reason", "").strip()[:500]
    errors: dict[str, str] = {}
    if request.method == "POST":
        if not is_ready:
            errors["checks"] = "Nothing was changed: a check is not met."
        if not reason:
            errors["reason"] = "A reason is needed: it stands in the audit."
        if not is_confirmed(request):
            errors["confirm"] = WRONG_NAME
        if not errors:
            return _switch(request, verb, reason)
    title = f"{verb.capitalize()} authentication"
    context = users_context(request, "users", title) | {
        "verb": verb,
        "checks": [(check, _remedy(request, check.remedy)) for check in checks],
        "is_ready": is_ready,
        "reason": reason,
        "errors": errors,
        "confirm_error": errors.get("confirm", ""),
        "command": ctl(request).line(f"auth {verb}"),
        **extra,
    }
    return render(request, "users/auth.html", context, status=422 if errors else 200)


def _remedy(request: ConsoleRequest, remedy: str) -> tuple[str, str] | None:
    """Return the URL and link text of the page that fixes a failed check."""
    cluster, user_name = request.cluster, connection_user(request.cluster)
    new_user, role = (partial(access_url, cluster, route) for route in ("new_user", "user_role"))
    connection = query_url(reverse("edit_cluster", args=[cluster.slug]), next=request.path)
    return {
        "create-root": (new_user(name=ROOT), "Create the user root"),
        "grant-root": (role(user=ROOT, role=ROOT), "Grant it the role root"),
        "connection": (connection, "Change the connection"),
        "create-own": (new_user(name=user_name), f"Create the user {user_name}")
        if user_name
        else None,
        "grant-own": (role(user=user_name, role=ROOT), f"Grant {user_name} the role root"),
    }.get(remedy)


def _switch(request: WriteRequest, verb: str, reason: str) -> HttpResponse:
    cluster = request.cluster
    if verb == "enable" and "set_password" in request.POST and cluster.user_name:
        _set_connection_password(request)
    command = ctl(request).line(f"auth {verb}")
    with recorded(request, f"{verb} authentication", cluster.name, command=command) as row:
        row.detail = f"reason: {reason}"
        (auth.enable if verb == "enable" else auth.disable)(request.writer)
    if verb == "enable" and (refusal := _access_error(request)):
        context = users_context(request, "users", "Authentication is on", "Enable") | {
            "refusal": refusal
        }
        return render(request, "users/shut_out.html", context, status=403)
    messages.success(request, f"Authentication is {'on' if verb == 'enable' else 'off'}.")
    return redirect("users", cluster.slug)


def _set_connection_password(request: WriteRequest) -> None:
    """Set the password of the console's etcd user to the password that the console has stored."""
    cluster = request.cluster
    name = cluster.user_name
    command = commands.change_password(ctl(request), name)
    with recorded(request, "set etcd password", name, command=command) as row:
        auth.change_password(request.writer, name, password_of(cluster))
        row.detail = "to the one this connection holds"


def _access_error(request: ConsoleRequest) -> ClusterError | None:
    """Test whether the console can still access the cluster after enabling authentication. Return
    the error, or None on success."""
    try:
        auth.user_names(request.reader)
    except Denied as error:
        note(
            request,
            "sign in to etcd",
            connection_user(request.cluster),
            outcome=Outcome.REFUSED,
            detail=error.message,
            cluster=request.cluster,
        )
        return error
    return None
