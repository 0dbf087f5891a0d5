"""Account administration: who may sign in, and with which role on each cluster."""

from __future__ import annotations

from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render

from console.audit_log import note
from console.domain.roles import Role
from console.models import Account
from console.pages.accounts.forms import AccountForm
from console.web.access import Who, allow, as_console_admin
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
    account = Account()
    form = AccountForm.posted(request, account=account)
    if not form.is_valid():
        return _form(form)
    account.username = form.cleaned_data["username"]
    password = account.set_temporary_password()
    with as_console_admin(request):
        form.save()
    note(request, "create account", account.username, detail=_roles_text(account))
    return _show_password(request, account, password)


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def account(request: HttpRequest, pk: int) -> HttpResponse:
    found = get_object_or_404(Account, pk=pk)
    form = AccountForm.posted(request, account=found)
    if not form.is_valid():
        return _form(form)
    with as_console_admin(request):
        form.save()
    note(request, "change account", found.username, detail=_roles_text(found))
    messages.success(request, f"Account {found.username} was saved.")
    return redirect("accounts")


@allow(Who.CONSOLE_ADMIN, "POST")
def reset_password(request: HttpRequest, pk: int) -> HttpResponse:
    found = get_object_or_404(Account, pk=pk)
    if found.identity:
        raise PermissionDenied("This account uses single sign-on, so it can't have a password.")
    password = found.set_temporary_password()
    with as_console_admin(request):
        found.save_password()
    note(request, "reset password", found.username)
    return _show_password(request, found, password)


def _roles_text(account: Account) -> str:
    if not account.is_active:
        return "may not sign in"
    if account.is_admin:
        return "admin of the console"
    grants = account.grants.select_related("cluster")
    return ", ".join(f"{Role(g.role).label} on {g.cluster}" for g in grants) or "no role"


def _form(form: AccountForm) -> HttpResponse:
    context = page_context("accounts", form.account.username or "New account")
    context |= {"form": form, "account": form.account if form.account.pk else None}
    return render(form.request, "accounts/form.html", context, status=form.status)


def _show_password(request: HttpRequest, account: Account, password: str) -> HttpResponse:
    """Show a generated password once. It isn't stored in readable form."""
    context = {
        **page_context("accounts", account.username),
        "account": account,
        "password": password,
    }
    return render(request, "accounts/password_once.html", context)
