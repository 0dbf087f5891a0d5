"""Account administration: who may sign in, and with which role on each cluster."""

from __future__ import annotations

from django.conf import settings
from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import reverse

from console.audit_log import note, note_roles
from console.models import Account, LinkRequest
from console.pages.accounts.forms import AccountForm, LinkForm, NameForm, end_sessions, identity_of
from console.web.access import Who, allow, as_console_admin
from console.web.errors import AlreadyDone
from console.web.layout import page_context


@allow(Who.CONSOLE_ADMIN)
def accounts(request: HttpRequest) -> HttpResponse:
    context = {
        **page_context("accounts"),
        "accounts": Account.objects.prefetch_related("grants__cluster"),
        "link_requests": _link_requests(),
    }
    return render(request, "accounts/list.html", context)


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def new_account(request: HttpRequest) -> HttpResponse:
    account = Account()
    form = AccountForm.posted(request, account=account)
    if not form.is_valid():
        return _render_form(form)
    account.username = form.cleaned_data["username"]
    password = account.set_temporary_password()
    with as_console_admin(request):
        form.save()
    note(request, "create account", account.username, detail=form.describe_changes())
    note_roles(request, account, {}, account.granted_roles())
    return _show_password(request, account, password)


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def account(request: HttpRequest, pk: int) -> HttpResponse:
    edited = get_object_or_404(Account, pk=pk)
    form = AccountForm.posted(request, account=edited)
    if not form.is_valid():
        return _render_form(form)
    with as_console_admin(request):
        roles_before = edited.granted_roles()
        form.save()
        if detail := form.describe_changes():
            note(request, "change account", edited.username, detail=detail)
        note_roles(request, edited, roles_before, edited.granted_roles())
    messages.success(request, f"Account {edited.username} was saved.")
    return redirect("accounts")


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def reset_password(request: HttpRequest, pk: int) -> HttpResponse:
    """Set a temporary password, after a confirmation. Raises `PermissionDenied` if the account uses
    single sign-on."""
    account = get_object_or_404(Account, pk=pk)
    if account.identity:
        raise PermissionDenied("This account uses single sign-on, so it can't have a password.")
    if request.method != "POST":
        context = page_context("accounts", account.username) | {"account": account}
        return render(request, "accounts/reset_password.html", context)
    password = account.set_temporary_password()
    with as_console_admin(request):
        account.save_password()
    note(request, "reset password", account.username)
    return _show_password(request, account, password)


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def rename_account(request: HttpRequest, pk: int) -> HttpResponse:
    account = get_object_or_404(Account, pk=pk)
    form = NameForm.posted(request, account=account)
    if not form.is_valid():
        context = page_context("accounts", account.username) | {"form": form, "account": account}
        return render(request, "accounts/rename.html", context, status=form.status)
    if form.has_changed():
        old_name = account.username
        account.username = form.cleaned_data["username"]
        with as_console_admin(request):
            account.save(update_fields=["username"])
            account.link_requests.all().delete()
            note(request, "rename account", f"{old_name} → {account.username}")
        messages.success(request, f"Account {old_name} was renamed to {account.username}.")
    return redirect("accounts")


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def link_account(request: HttpRequest, pk: int) -> HttpResponse:
    """Switch an existing account to single sign-on, by linking it to a user of the OpenID
    provider."""
    account = get_object_or_404(Account, pk=pk)
    requests = _link_requests().filter(account=account)
    if subject := request.GET.get("subject"):
        requests = requests.filter(identity=identity_of(subject))
    link_request = requests.first()
    initial = {"subject": link_request.subject} if link_request else {}
    form = LinkForm.posted(request, account=account, initial=initial)
    # Admins can't link their own account, because a wrong ID could lock out the last admin.
    is_possible = bool(settings.OIDC_ISSUER) and account != request.user
    if not (is_possible and form.is_valid()):
        context = page_context("accounts", account.username) | {
            "form": form,
            "account": account,
            "issuer": settings.OIDC_ISSUER,
            "is_possible": is_possible,
            "waiting": link_request,
        }
        return render(request, "accounts/link.html", context, status=form.status)
    before = account.identity or "a password"
    with as_console_admin(request):
        form.save()
        note(
            request, "link account", account.username, detail=f"from {before} to {account.identity}"
        )
    messages.success(request, f"Account {account.username} now uses single sign-on.")
    return redirect("accounts")


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def delete_account(request: HttpRequest, pk: int) -> HttpResponse:
    """Delete an account. Admins can't delete their own, so one admin always remains."""
    account = Account.objects.filter(pk=pk).first()
    if account is None:
        raise AlreadyDone("That account doesn't exist.", reverse("accounts"))
    if request.method != "POST" or account == request.user:
        context = page_context("accounts", account.username) | {"account": account}
        return render(request, "accounts/delete.html", context)
    with as_console_admin(request):
        note_roles(request, account, account.granted_roles(), {})
        detail = "was a console admin" if account.is_admin else ""
        note(request, "delete account", account.username, detail=detail)
        end_sessions(account)
        account.delete()
    messages.success(request, f"Account {account.username} was deleted.")
    return redirect("accounts")


def _link_requests() -> QuerySet[LinkRequest]:
    """Return the pending requests to link an account to the OpenID provider, newest first."""
    requests = LinkRequest.objects.filter(identity__startswith=identity_of(""))
    return requests.select_related("account").order_by("-at")


def _render_form(form: AccountForm) -> HttpResponse:
    context = page_context("accounts", form.account.username or "New account")
    context |= {"form": form, "account": form.account if form.account.pk else None}
    context["issuer"] = settings.OIDC_ISSUER
    return render(form.request, "accounts/form.html", context, status=form.status)


def _show_password(request: HttpRequest, account: Account, password: str) -> HttpResponse:
    """Show a generated password once. It isn't stored in readable form."""
    context = {
        **page_context("accounts", account.username),
        "account": account,
        "password": password,
    }
    return render(request, "accounts/password_once.html", context)
