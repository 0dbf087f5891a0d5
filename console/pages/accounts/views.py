"""Views for signing in and out, changing one's password, and choosing the colour theme."""

from __future__ import annotations

import hashlib
import secrets
from datetime import timedelta
from typing import cast

from django.conf import settings
from django.contrib import messages
from django.contrib.auth import authenticate, login, logout, update_session_auth_hash
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse
from django.utils import timezone

from console.audit_log import client_address, note, note_refused_sign_in
from console.cluster_api.client_pool import clients
from console.cluster_api.personal_credentials import recall
from console.config import cookie_name
from console.models import Account, Cluster
from console.pages.accounts.forms import PasswordForm, SignInForm, ThemeForm
from console.web import sign_in_attempts
from console.web.access import Who, allow
from console.web.layout import THEME_COOKIE
from console.web.redirects import next_path

KNOWN_BROWSER_SECONDS = 365 * 24 * 3600
THEME_COOKIE_SECONDS = 365 * 24 * 3600


@allow(Who.ANYONE, "GET", "POST")
def sign_in(request: HttpRequest) -> HttpResponse:
    next_url = next_path(request) or reverse("home")
    form = SignInForm.posted(request)
    if not form.is_bound and request.user.is_authenticated:
        return redirect(next_url)
    if not form.is_valid():
        return _sign_in_page(form, next_url, "", form.status)
    username = form.cleaned_data["username"]
    browser = _known_browser_id(request, username)
    try:
        attempt = sign_in_attempts.begin(
            username, browser or client_address(request), is_known=bool(browser)
        )
    except sign_in_attempts.TooManyAttempts as error:
        return _sign_in_page(form, next_url, str(error), 429)
    account = authenticate(request, **form.cleaned_data)
    if account is None:
        # An unknown name may be a password that was typed into the wrong field.
        tried = Account.objects.filter(username=username).first()
        note_refused_sign_in(request, username if tried else "(unknown account)", tried)
        return _sign_in_page(form, next_url, "Incorrect username or password.", 401)
    attempt.succeeded()
    start_session(request, account)
    if account.must_change_password and next_url != reverse("home"):
        next_url = reverse("password", query={"next": next_url})
    response = redirect(next_url)
    _remember_browser(response, username)
    return response


def start_session(request: HttpRequest, account: Account, detail: str = "") -> None:
    """Sign the account in. `detail` is for the audit log."""
    if request.user == account:
        # Change the session key. `login` keeps the key if the same account signs in again, which
        # would extend the life of a stolen cookie.
        request.session.cycle_key()
    login(request, account)
    # Use a fixed date, because a maximum age would restart with every change of the session.
    request.session.set_expiry(timezone.now() + timedelta(seconds=settings.SESSION_COOKIE_AGE))
    note(request, "sign in", account.username, detail=detail)


def _sign_in_page(form: SignInForm, next_url: str, error: str, status: int) -> HttpResponse:
    context = {"title": "Sign in", "form": form, "next": next_url, "error": error}
    context["is_first"] = not form.is_bound
    return render(form.request, "accounts/login.html", context, status=status)


@allow(Who.SIGNED_IN, "POST", before_password_change=True)
def sign_out(request: HttpRequest) -> HttpResponse:
    note(request, "sign out", request.user.get_username())
    for cluster in Cluster.objects.filter(asks_sign_in=True):
        cluster.credentials = recall(request.session, cluster)
        if cluster.credentials:
            clients.forget(cluster)
    logout(request)
    return redirect("login")


@allow(Who.SIGNED_IN, "GET", "POST", before_password_change=True)
def password(request: HttpRequest) -> HttpResponse:
    form = PasswordForm.posted(request)
    if not form.is_valid():
        crumbs = [("Account", None), ("Password", None)]
        context = {"title": "Change password", "crumbs": crumbs, "form": form}
        return render(request, "accounts/password.html", context, status=form.status)
    account = cast(Account, request.user)  # `allow` requires a signed-in user
    # Save only if the account is unchanged, because an admin may disable it or reset its password
    # while the new password is being hashed.
    unchanged = Account.objects.filter(pk=account.pk, password=account.password, is_active=True)
    account.set_password(form.cleaned_data["new"])
    if not unchanged.update(password=account.password, must_change_password=False):
        return redirect("login")
    update_session_auth_hash(request, account)
    note(request, "change password", account.username)
    messages.success(request, "Password changed.")
    return redirect(next_path(request) or "home")


@allow(Who.ANYONE, "POST")
def theme(request: HttpRequest) -> HttpResponse:
    response = redirect(next_path(request) or reverse("home"))
    if (form := ThemeForm.posted(request)).is_valid():
        chosen = form.cleaned_data["theme"]
        response.set_cookie(
            THEME_COOKIE, chosen, max_age=THEME_COOKIE_SECONDS, samesite="Lax", httponly=True
        )
    return response


def _known_browser_id(request: HttpRequest, username: str) -> str:
    """Return the browser's ID from its cookie, or "" if `username` has never signed in with it.

    Attempts from a known browser are throttled separately, so that failed attempts by others, even
    from the same network address, don't lock the account's owner out."""
    token = request.get_signed_cookie(
        _browser_cookie_name(username), default="", salt=username, max_age=KNOWN_BROWSER_SECONDS
    )
    return f"browser:{token}" if token else ""


def _remember_browser(response: HttpResponse, username: str) -> None:
    response.set_signed_cookie(
        _browser_cookie_name(username),
        secrets.token_urlsafe(16),
        salt=username,
        max_age=KNOWN_BROWSER_SECONDS,
        path=reverse("login"),
        secure=settings.SESSION_COOKIE_SECURE,
        httponly=True,
        samesite="Lax",
    )


def _browser_cookie_name(username: str) -> str:
    digest = hashlib.sha256(username.encode()).hexdigest()[:16]
    return cookie_name(f"known_{digest}", settings.SECRET_KEY)
