"""Views that list, create and delete users, set their passwords, and grant and revoke their
roles."""

from __future__ import annotations

from django import forms
from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import note, recorded
from console.cluster_api import Denied, auth
from console.cluster_api.client_pool import clients
from console.cluster_api.own_access import count_keys
from console.cluster_api.personal_credentials import detach, grants_with_password, remember
from console.domain.byte_text import show
from console.domain.roles import Role
from console.domain.users.directory import ROOT, EtcdRole, EtcdUser, ranges_by_right
from console.encryption import encrypt
from console.equivalents import users as commands
from console.models import Cluster, PersonalCredentials
from console.pages.users import by_name, review, steps
from console.pages.users.affected_accounts import accounts_using
from console.pages.users.by_name import USER
from console.pages.users.forms import (
    NewNameField,
    PasswordForm,
    SearchForm,
    ctl,
    is_protected,
    name_of,
    root_is_needed,
    users_context,
    with_error_pages,
)
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import confirmation_error
from console.web.errors import AlreadyDone
from console.web.forms import Form
from console.web.pager import paginate
from kvserver.admin.access.deleted_users import is_mark, mark_of

PAGE_USERS = 50
RANGES_COUNTED = 8
"""The most permissions that are listed, with their key counts, to confirm a role change."""
CERTIFICATE_ONLY = (
    "This user was created for a client certificate only, so etcd accepts no password for it. "
    "To use a password, delete the user, create it again with a password, and grant its roles."
)
UNCHECKED_PASSWORD = (
    "The cluster accepted the new password for {name}. It can't be tested while authentication is "
    "off, and has no effect if the user was created for a client certificate only."
)


class NewUserForm(PasswordForm):
    """A new etcd user. If `signs_in` is "nothing", the user is created without a password."""

    name = NewNameField()
    signs_in = forms.CharField(required=False)

    def needs_password(self) -> bool:
        return self.cleaned_data.get("signs_in") != "nothing"


class ChangePasswordForm(PasswordForm):
    """A new password. If `keep` is set, the console also updates its stored copies."""

    keep = forms.BooleanField(required=False)


class UserRoleForm(Form):
    """The URL's parameter that says whether to grant or to revoke a role."""

    do = forms.ChoiceField(choices={"grant": "grant", "revoke": "revoke"})


@allow(Role.OPERATOR)
@with_error_pages
def users(request: ConsoleRequest) -> HttpResponse:
    """List the users with their roles, their access and their last use. The query parameter `q`
    filters them by name."""
    names = auth.user_names(request.reader)
    form = SearchForm(request, request.GET)
    pager = paginate(request, form.matching(names), PAGE_USERS)
    uses = review.read_last_uses(request)
    context = users_context(request, "users") | {
        "command": ctl(request).line("user list"),
        "is_enabled": auth.is_enabled(request.reader),
        "rows": review.rows_of(request, pager.items, uses),
        "uses": uses,
        "total": len(names),
        "form": form,
        "q": form.text,
        "pager": pager,
    }
    return render(request, "users/list.html", context)


@allow(Role.OPERATOR)
@with_error_pages
def user(request: ConsoleRequest) -> HttpResponse:
    name = name_of(request)
    etcd_user = auth.user(request.reader, name)
    roles = auth.roles(request.reader, etcd_user.roles)
    shown = show(name.encode())
    context = users_context(request, "users", shown) | {
        "etcd_user": etcd_user,
        "etcd_roles": roles,
        "is_protected": is_protected(request, name),
        "reach": ranges_by_right(roles),
        "grantable": _grantable_roles(request, etcd_user),
        "command": ctl(request).line("user get", name, detail=True),
    }
    return render(request, "users/user.html", context)


def _grantable_roles(request: ConsoleRequest, user: EtcdUser) -> list[str]:
    try:
        names = auth.role_names(request.reader)
    except Denied:
        return []
    return [
        name
        for name in dict.fromkeys([*names, ROOT])
        if name not in user.roles and not is_mark(name)
    ]


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def new_user(request: WriteRequest) -> HttpResponse:
    form = NewUserForm.posted(request)

    def plan() -> steps.AuthStep:
        values = form.cleaned_data
        return steps.create_user(request, values["name"], values["password"] or None)

    return by_name.create(request, USER, form, plan)


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def delete_user(request: WriteRequest) -> HttpResponse:
    name = name_of(request)
    etcd_user = auth.get_or_none(auth.user, request.reader, name)
    if etcd_user is None:
        raise USER.already_deleted(request, name)

    def carry_out() -> None:
        auth.delete_user(request.writer, name)
        detach(request.cluster, name)

    return by_name.delete(
        request,
        USER,
        name,
        command=commands.delete_user(ctl(request), name),
        detail=f"held {', '.join(etcd_user.roles) or 'no role'}",
        carry_out=carry_out,
        extra_context=lambda: {
            "etcd_user": etcd_user,
            "accounts": accounts_using(request.cluster, [name]),
            "mark": "" if name == ROOT else mark_of(name),
            **review.last_use_context(request, name),
        },
    )


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def user_password(request: WriteRequest) -> HttpResponse:
    name = name_of(request)
    etcd_user = auth.user(request.reader, name)
    command = commands.change_password(ctl(request), name)
    form = ChangePasswordForm.posted(request)
    name_error = confirmation_error(request)
    if form.is_valid() and not name_error and _has_no_password(request, name):
        form.add_error("password", CERTIFICATE_ONLY)
    if form.is_valid() and not name_error:
        with recorded(request, "set etcd password", name, command=command):
            auth.change_password(request.writer, name, form.cleaned_data["password"])
        detach(request.cluster, name)
        if form.cleaned_data["keep"]:
            _store_password(request, name, form.cleaned_data["password"])
        if auth.is_enabled(request.reader):
            messages.success(request, f"Password changed for {show(name.encode())}.")
        else:
            messages.warning(request, UNCHECKED_PASSWORD.format(name=show(name.encode())))
        return redirect(USER.page(request, name))
    context = users_context(request, "users", "Set password", show(name.encode()), "Password") | {
        "etcd_user": etcd_user,
        "is_own": name == request.cluster.user_name,
        "form": form,
        "confirm_error": name_error,
        "saved_in": grants_with_password(request.cluster, name),
        "back": USER.page(request, name),
        **review.last_use_context(request, name),
    }
    return render(request, "users/password.html", context, status=422 if form.is_bound else 200)


def _has_no_password(request: WriteRequest, name: str) -> bool:
    """Whether the user was created without a password. etcd would accept a new password and then
    ignore it. Only a login reveals this, so the result is False while authentication is off."""
    return auth.try_empty_password(request.writer, name) == "none"


def _store_password(request: ConsoleRequest, name: str, password: str) -> None:
    """Update the console's stored copies of a changed password, so that it can still sign in."""
    cluster: Cluster = request.cluster
    personal_credentials = cluster.credentials
    if name == cluster.etcd_user:
        cluster.etcd_password_encrypted = encrypt(password)
        cluster.save(update_fields=["etcd_password_encrypted", "changed_at"])
        detail = "password of its user"
        note(request, "change connection", cluster.name, detail=detail, cluster=cluster)
    if personal_credentials and name == personal_credentials.user:
        clients.forget(cluster)
        remember(request.session, cluster, PersonalCredentials(name, password))


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def user_role(request: WriteRequest) -> HttpResponse:
    """Grant or revoke one role of an etcd user, after a confirmation."""
    name = name_of(request, "user")
    role = name_of(request, "role")
    verb = UserRoleForm(request, request.GET).cleaned_or_raise()["do"]
    etcd_user = auth.user(request.reader, name)
    shown = show(name.encode())
    back = USER.page(request, name)
    if (role in etcd_user.roles) == (verb == "grant"):
        has = "already has" if verb == "grant" else "doesn't have"
        raise AlreadyDone(f"{shown} {has} the role {show(role.encode())}.", back)
    if is_protected(request, name, role):
        return root_is_needed(request, back)
    is_dangerous = verb == "revoke" or role == ROOT
    name_error = confirmation_error(request) if is_dangerous else ""
    if request.method == "POST" and not name_error:
        _grant_or_revoke(request, verb, name, role)
        return redirect(back)
    etcd_role = EtcdRole(ROOT) if role == ROOT else auth.role(request.reader, role)
    listed_permissions = etcd_role.permissions[:RANGES_COUNTED]
    context = users_context(request, "users", f"{verb.capitalize()} role", shown, "Role") | {
        "verb": verb,
        "accounts": accounts_using(request.cluster, [name]),
        "etcd_user": etcd_user,
        "etcd_role": etcd_role,
        "counted": [
            (permission, count_keys(request.reader, permission.span))
            for permission in listed_permissions
        ],
        "is_dangerous": is_dangerous,
        "confirm_error": name_error,
    }
    return render(request, "users/user_role.html", context, status=422 if name_error else 200)


def _grant_or_revoke(request: WriteRequest, verb: str, user: str, role: str) -> None:
    step = steps.grant_role if verb == "grant" else steps.revoke_role
    step(request, user, role).apply(request)
    done = "Granted role {} to {}." if verb == "grant" else "Revoked role {} from {}."
    messages.success(request, done.format(show(role.encode()), show(user.encode())))
