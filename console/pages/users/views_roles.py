"""Views that list, create and delete roles, and grant and revoke their permissions.

Before a permission is granted, it is shown as `[key, range_end)` with the number of keys in it.
"""

from __future__ import annotations

from collections.abc import Collection

from django import forms
from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.cluster_api import auth
from console.cluster_api.own_access import count_keys
from console.domain.byte_text import show
from console.domain.roles import Role
from console.domain.users.directory import KINDS, ROOT, WRITE, EtcdRole, Permission
from console.domain.users.lint import unusual_range
from console.domain.users.shapes import SHAPES
from console.pages.users import by_name, steps
from console.pages.users.by_name import ROLE
from console.pages.users.forms import (
    NewNameField,
    Preview,
    RangeForm,
    SearchForm,
    bounds_text,
    ctl,
    is_protected,
    name_of,
    users_context,
    with_error_pages,
)
from console.pages.users.scan import holders_context, scan_of
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.errors import AlreadyDone
from console.web.forms import Form
from console.web.key_urls import bytes_of
from console.web.pager import paginate

PAGE_ROLES = 100


class NewRoleForm(Form):
    name = NewNameField()


class PermissionForm(RangeForm):
    kind = forms.ChoiceField(label="Allows", choices=KINDS)
    shape = forms.ChoiceField(label="Range", choices=SHAPES, initial="prefix")


@allow(Role.OPERATOR)
@with_error_pages
def roles(request: ConsoleRequest) -> HttpResponse:
    """List the roles, filtered by the search text in the query parameter `q`."""
    scan = scan_of(request)
    directory = scan.directory
    names = [one.name for one in directory.roles] if directory else auth.role_names(request.reader)
    form = SearchForm(request, request.GET)
    pager = paginate(request, form.matching(names), PAGE_ROLES)
    page = pager.items
    rows: list[tuple[EtcdRole, tuple[str, ...] | None]]
    if directory:
        rows = [
            (one, directory.holders_of(one.name)) for one in directory.roles if one.name in page
        ]
    else:  # only the roles' users need the scan
        rows = [(one, None) for one in auth.roles(request.reader, page)]
    context = users_context(request, "roles") | {
        "command": ctl(request).line("role list"),
        "rows": rows,
        "scan": scan,
        "form": form,
        "q": form.text,
        "total": len(names),
        "pager": pager,
    }
    return render(request, "users/roles.html", context)


@allow(Role.OPERATOR)
@with_error_pages
def role(request: ConsoleRequest) -> HttpResponse:
    name = name_of(request)
    reader = request.reader
    # Users can have the root role even if it was never created. `auth.role` would then fail.
    stored = auth.get_or_none(auth.role, reader, name) if name == ROOT else auth.role(reader, name)
    shown = show(name.encode())
    context = users_context(request, "roles", shown) | {
        "etcd_role": stored or EtcdRole(name),
        "is_stored": stored is not None,
        "is_protected": is_protected(request, name),
        **holders_context(request, name),
        "form": PermissionForm(request),
        "command": ctl(request).line("role get", name),
    }
    return render(request, "users/role.html", context)


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def new_role(request: WriteRequest) -> HttpResponse:
    form = NewRoleForm.posted(request)
    return by_name.create(
        request, ROLE, form, lambda: steps.create_role(request, form.cleaned_data["name"])
    )


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def delete_role(request: WriteRequest) -> HttpResponse:
    name = name_of(request)
    etcd_role = auth.get_or_none(auth.role, request.reader, name)
    if etcd_role is None:
        raise ROLE.already_deleted(request, name)
    granted = [
        f"{permission.kind} {bounds_text(permission)}" for permission in etcd_role.permissions
    ]
    return by_name.delete(
        request,
        ROLE,
        name,
        command=ctl(request).line("role delete", name),
        detail=f"with {'; '.join(granted) or 'no permissions'}",
        carry_out=lambda: auth.delete_role(request.writer, name),
        extra_context=lambda: {"etcd_role": etcd_role, **holders_context(request, name)},
    )


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def grant_permission(request: WriteRequest) -> HttpResponse:
    """Preview a permission on GET, and grant it on POST. If the role's permissions on that range
    have changed in between, show the preview again."""
    name = name_of(request)
    etcd_role = auth.role(request.reader, name)
    form = PermissionForm.previewed(request)
    context = users_context(request, "roles", "Grant permission", show(name.encode()), "Grant") | {
        "etcd_role": etcd_role,
        "form": form,
    }
    if not form.is_valid():
        return render(request, "users/grant.html", context, status=form.status)
    permission = Permission(form.cleaned_data["kind"], *form.bounds)
    plan = steps.set_permission(request, etcd_role, permission)
    digest = steps.digest(plan, etcd_role.permissions_on(*form.bounds))
    lost_rights = etcd_role.rights_lost_by(permission)
    preview = Preview(request, digest, is_dangerous=bool(lost_rights))
    if preview.is_confirmed:
        return _grant(request, etcd_role, permission)
    context |= _grant_preview_context(request, etcd_role, permission)
    context |= {"preview": preview, "lost_rights": lost_rights}
    return render(request, "users/grant.html", context, status=preview.status)


def _grant(request: WriteRequest, role: EtcdRole, permission: Permission) -> HttpResponse:
    for step in steps.set_permission(request, role, permission):
        step.apply(request)
    messages.success(
        request, f"Granted {permission.kind_words} access ({bounds_text(permission)})."
    )
    return redirect(ROLE.page(request, role.name))


def _grant_preview_context(
    request: ConsoleRequest, role: EtcdRole, permission: Permission
) -> dict[str, object]:
    on_same_range = role.permissions_on(permission.key, permission.range_end)
    plan = steps.set_permission(request, role, permission)
    holders = holders_context(request, role.name)
    return {
        "viewers": _viewers_among(request, holders["holders"])
        if WRITE in permission.rights
        else [],
        "permission": permission,
        "revokes_first": len(plan) > 1,
        "count": count_keys(request.reader, permission.span),
        "odd": unusual_range(permission),
        "replaced": next((held for held in on_same_range if held != permission), None),
        "is_same": role.has_exactly(permission),
        **holders,
    }


def _viewers_among(request: ConsoleRequest, users: Collection[str] | None) -> list[str]:
    """Return the etcd users whose console account of the same name may only view the cluster."""
    if not (request.cluster.asks_sign_in and users):
        return []
    grants = request.cluster.grants.filter(role=Role.VIEWER, account__is_admin=False)
    return sorted(set(grants.values_list("account__username", flat=True)) & set(users))


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def revoke_permission(request: WriteRequest) -> HttpResponse:
    """Revoke the permission with exactly the bounds `key` and `range_end`, after a confirmation.
    If that permission has changed in between, ask again."""
    name = name_of(request)
    key_and_end = (bytes_of(request.GET.get("key", "")), bytes_of(request.GET.get("range_end", "")))
    etcd_role = auth.role(request.reader, name)
    matching = etcd_role.permissions_on(*key_and_end)
    if not matching:
        raise AlreadyDone("That permission has already been revoked.", ROLE.page(request, name))
    # A revocation removes all permissions on the range.
    kinds = {held.kind for held in matching}
    permission = Permission(kinds.pop() if len(kinds) == 1 else "readwrite", *key_and_end)
    step = steps.revoke_permission(request, name, permission)
    preview = Preview(request, steps.digest([step], matching), is_dangerous=True)
    if preview.is_confirmed:
        step.apply(request)
        done = f"Revoked {permission.kind_words} access ({bounds_text(permission)})."
        messages.success(request, done)
        return redirect(ROLE.page(request, name))
    context = users_context(
        request, "roles", "Revoke permission", show(name.encode()), "Revoke"
    ) | {
        "etcd_role": etcd_role,
        "permission": permission,
        "count": count_keys(request.reader, permission.span),
        **holders_context(request, name),
        "preview": preview,
    }
    return render(request, "users/revoke.html", context, status=preview.status)
