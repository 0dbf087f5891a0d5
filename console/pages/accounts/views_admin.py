"""Account administration: who may sign in, and with which role on each cluster."""

from __future__ import annotations

from django.contrib import messages
from django.core.exceptions import PermissionDenied, ValidationError
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render

from console.audit_log import note
from console.domain.roles import Role
from console.models import Account, Cluster, ClusterGrant
from console.web.access import Who, allow
from console.web.layout import page_context


@allow(Who.CONSOLE_ADMIN)
def accounts(request: HttpRequest) -> HttpResponse:
    context = {
        **page_context("accounts"),
        "accounts": Account.objects.prefetch_related("grants__cluster"),
    }
    return render(request, "accounts/list.html", context)


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def new_account(request: HttpRequest) -> HttpResponse:
    errors: dict[str, str] = {}
    if request.method == "POST":
        username = request.POST.get("username", "").strip()
        errors = _name_errors(username)
        if not errors:
            account = Account(username=username)
            password = account.reset_password()
            _save_roles(request, account)
            note(request, "create account", username, detail=_roles_text(account))
            return _show_password(request, account, password)
    return _form(request, None, errors)


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def account(request: HttpRequest, pk: int) -> HttpResponse:
    found = get_object_or_404(Account, pk=pk)
    if request.method != "POST":
        return _form(request, found, {})
    if found == request.user and not (request.POST.get("is_admin") and _active(request)):
        text = "You can't remove your own admin access. Ask another admin."
        return _form(request, found, {"is_admin": text})
    found.is_active = _active(request)
    _save_roles(request, found)
    note(request, "change account", found.username, detail=_roles_text(found))
    messages.success(request, f"Account {found.username} was saved.")
    return redirect("accounts")


@allow(Who.CONSOLE_ADMIN, "POST")
def reset_password(request: HttpRequest, pk: int) -> HttpResponse:
    found = get_object_or_404(Account, pk=pk)
    if found.identity:
        raise PermissionDenied("This account uses single sign-on, so it can't have a password.")
    password = found.reset_password()
    note(request, "reset password", found.username)
    return _show_password(request, found, password)


def _active(request: HttpRequest) -> bool:
    return bool(request.POST.get("is_active"))


def _name_errors(username: str) -> dict[str, str]:
    try:
        Account._meta.get_field("username").clean(username, None)
    except ValidationError as error:
        return {"username": error.messages[0]}
    if Account.objects.filter(username=username).exists():
        return {"username": "An account with this name already exists."}
    return {}


@transaction.atomic
def _save_roles(request: HttpRequest, account: Account) -> None:
    account.is_admin = bool(request.POST.get("is_admin"))
    account.save()
    for cluster in Cluster.objects.all():
        role = request.POST.get(f"role-{cluster.pk}", "")
        if role.isdecimal() and int(role) in set(Role):
            ClusterGrant.objects.update_or_create(
                account=account, cluster=cluster, defaults={"role": int(role)}
            )
        else:
            ClusterGrant.objects.filter(account=account, cluster=cluster).delete()


def _roles_text(account: Account) -> str:
    if not account.is_active:
        return "may not sign in"
    if account.is_admin:
        return "admin of the console"
    grants = account.grants.select_related("cluster")
    return ", ".join(f"{Role(g.role).label} on {g.cluster}" for g in grants) or "no role"


def _form(request: HttpRequest, account: Account | None, errors: dict[str, str]) -> HttpResponse:
    role_by_cluster = {g.cluster_id: g.role for g in account.grants.all()} if account else {}
    title = account.username if account else "New account"
    context = {
        **page_context("accounts", title),
        "account": account,
        "errors": errors,
        "grants": [(cluster, role_by_cluster.get(cluster.pk)) for cluster in Cluster.objects.all()],
        "roles": list(Role),
        "username": request.POST.get("username", ""),
    }
    return render(request, "accounts/form.html", context, status=422 if errors else 200)


def _show_password(request: HttpRequest, account: Account, password: str) -> HttpResponse:
    """Show a generated password once. It isn't stored in readable form."""
    context = {
        **page_context("accounts", account.username),
        "account": account,
        "password": password,
    }
    return render(request, "accounts/password_once.html", context)
