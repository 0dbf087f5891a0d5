"""Signs users in to the console with OpenID Connect, using authlib.

An identity is the provider's URL (issuer) together with the user's ID there (subject). Each
identity has its own console account, whose roles are updated from the user's groups at each
sign-in.

An existing account is never linked to an identity automatically, because equal names don't prove
that both belong to the same person. An admin must link them."""

from __future__ import annotations

from collections.abc import Mapping
from types import ModuleType
from typing import Any

from django.conf import settings
from django.contrib import messages
from django.core.exceptions import BadRequest, ValidationError
from django.db import transaction
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.audit_log import note, note_refused_sign_in, note_roles
from console.domain.accounts.group_claim import GroupClaim, group_claim
from console.domain.accounts.group_roles import Access, access_of, needs_groups
from console.models import Account, Cluster, LinkRequest
from console.pages.accounts.forms import SignInForm, identity_of
from console.pages.accounts.views import start_session
from console.web.access import Who, allow
from console.web.redirects import next_path

NEXT_URL_SESSION_KEY = "sso-next"
SIGN_IN_SECONDS = 3600
HOST_CHARACTERS_MAX = 260
ACTOR = "single sign-on"
"""The audit log's name for the author of changes that follow from a user's groups."""
GROUPS_MISSING = "The identity provider didn't send your groups"
SEE_AUDIT_LOG = "Contact a console admin, who can find the details in the audit log."


class NotAllowed(Exception):
    """The provider has authenticated the user, but the console denies access."""


def _provider() -> ModuleType:
    """Import the module `openid_provider`. Raises `Http404` if single sign-on isn't configured."""
    if not settings.OIDC_ISSUER:
        raise Http404("Single sign-on isn't configured.")
    from console.pages.accounts import openid_provider

    return openid_provider


@allow(Who.ANYONE)
def sso_start(request: HttpRequest) -> HttpResponse:
    """Redirect to the provider's sign-in page.

    Raises `Http404` if single sign-on is off, and `BadRequest` if the Host header is too long."""
    _provider()
    # Limit the host's length, because the session stores it and any visitor can create a session.
    if len(request.get_host()) > HOST_CHARACTERS_MAX:
        raise BadRequest("The Host header is too long.")
    if not request.user.is_authenticated:
        request.session.set_expiry(SIGN_IN_SECONDS)
    request.session[NEXT_URL_SESSION_KEY] = next_path(request) or reverse("home")
    return _redirect_to_provider(request, may_add_groups_scope=True)


def _redirect_to_provider(request: HttpRequest, *, may_add_groups_scope: bool) -> HttpResponse:
    provider = _provider()
    callback_url = request.build_absolute_uri(reverse("sso_end"))
    try:
        response: HttpResponse = provider.redirect_to_provider(
            request, callback_url, may_add_groups_scope=may_add_groups_scope
        )
    except provider.ProviderError as error:
        return _sign_in_error(request, f"Sign-in with {settings.OIDC_NAME} failed: {error}", 502)
    return response


@allow(Who.ANYONE)
def sso_end(request: HttpRequest) -> HttpResponse:
    """Handle the provider's callback and sign the user in."""
    provider = _provider()
    try:
        claims = provider.claims_of(request)
        account = account_of(request, claims)
    except provider.GroupsScopeRejected:
        return _redirect_to_provider(request, may_add_groups_scope=False)
    except (provider.ProviderError, KeyError) as error:
        # These errors aren't audited, because any visitor could flood the log with them.
        return _sign_in_error(request, f"Sign-in with {settings.OIDC_NAME} failed: {error}", 401)
    except NotAllowed as error:
        if name := name_of(claims):
            reason = str(error).removesuffix(SEE_AUDIT_LOG).strip()
            detail = f"{reason} {_groups_of(claims).description}".strip()
            tried = Account.objects.filter(identity=identity_of(claims["sub"])).first()
            note_refused_sign_in(request, name, tried, detail)
        return _sign_in_error(request, str(error), 403)
    next_url = request.session.pop(NEXT_URL_SESSION_KEY, "/")
    groups = _groups_of(claims)
    start_session(request, account, f"{groups.description} {_unknown_clusters(groups)}".strip())
    return redirect(next_url)


def _sign_in_error(request: HttpRequest, text: str, status: int) -> HttpResponse:
    context = {"title": "Sign in", "next": "/", "error": text, "form": SignInForm(request)}
    return render(request, "accounts/login.html", context, status=status)


def name_of(claims: Mapping[str, Any]) -> str:
    """Choose an account name from the provider's claims, and cut it to the maximum length."""
    preferred = str(claims.get("preferred_username") or "").strip()
    name = preferred or claims.get("email") or claims["sub"]
    return Account.normalize_username(str(name))[:150].strip()


def _groups_of(claims: Mapping[str, Any]) -> GroupClaim:
    groups = group_claim(claims, settings.OIDC_GROUPS_CLAIM)
    if groups.is_missing and not needs_groups(settings.OIDC_ROLES):
        return GroupClaim([], is_missing=False, description="")
    return groups


def _unknown_clusters(groups: GroupClaim) -> str:
    """Name the clusters that the rules for these groups refer to, and that don't exist."""
    slugs = sorted(Cluster.objects.values_list("slug", flat=True))
    unknown = sorted(access_of(settings.OIDC_ROLES, groups.names).clusters.keys() - slugs)
    if not unknown:
        return ""
    return (
        f"KEYDECK_OIDC_ROLES has an unknown cluster: {', '.join(unknown)}. "
        f"Use a name from a cluster's address: {', '.join(slugs)}."
    )


def account_of(request: HttpRequest, claims: Mapping[str, Any]) -> Account:
    """Return the account for these claims, creating it if needed, and update its roles.

    Raises `NotAllowed` if the user may not sign in."""
    if not claims["sub"]:
        raise NotAllowed("The identity provider has sent no user ID. Contact a console admin.")
    groups = _groups_of(claims)
    access = access_of(settings.OIDC_ROLES, groups.names)
    identity = identity_of(claims["sub"])
    if groups.is_missing and not access.has_any_role:
        # The groups are unknown, so an existing account keeps its roles and sessions.
        raise NotAllowed(f"{GROUPS_MISSING}, so the console can't give you a role. {SEE_AUDIT_LOG}")
    if not access.has_any_role:
        for known_account in Account.objects.filter(identity=identity):
            _revoke_access(request, known_account, access)
        raise NotAllowed(f"None of your groups has a role in this console. {SEE_AUDIT_LOG}")
    name = name_of(claims)
    if not Account.objects.filter(identity=identity).exists():
        _check_new_name(name, identity, str(claims.get("email") or ""))
    with transaction.atomic():
        account = Account.objects.filter(identity=identity).first()
        if account is None:
            account = Account(identity=identity, username=name)
            account.set_unusable_password()
            account.save()
            note(request, "create account", name, account_name=ACTOR)
        if not account.is_active:
            raise NotAllowed("This account is disabled.")
        # Without groups, the old roles can't be kept: the user may have left their last group.
        has_changed = _set_access(request, account, access)
        if has_changed and groups.is_missing:
            text = f"{GROUPS_MISSING}, so you have only the roles that all users get."
            messages.warning(request, f"{text} {SEE_AUDIT_LOG}")
        LinkRequest.objects.filter(identity=identity).delete()
    return account


def _check_new_name(name: str, identity: str, email: str) -> None:
    """Raise `NotAllowed` if a new account can't have this name.

    If the name is taken, also store a request to link the existing account to `identity`."""
    try:
        Account().check_name(name)
    except ValidationError as error:
        existing = Account.objects.named_like(name).first()
        if existing is None:
            raise NotAllowed(f"{error.messages[0]} Ask an admin.") from None
        LinkRequest.objects.update_or_create(
            identity=identity, defaults={"account": existing, "email": email[:254]}
        )
        raise NotAllowed(
            f"An account named {name!r} already exists. Ask a console admin to link it to you"
            " under Accounts, then sign in again."
        ) from None


@transaction.atomic
def _revoke_access(request: HttpRequest, account: Account, access: Access) -> None:
    """Remove the account's roles and end its sessions. `access` must have no role."""
    _set_access(request, account, access)
    account.set_unusable_password()  # a new random value, which invalidates the sessions
    account.save(update_fields=["password"])


def _set_access(request: HttpRequest, account: Account, access: Access) -> bool:
    """Give the account exactly this access, and audit what changes. Return whether anything did."""
    was_admin = account.is_admin
    if was_admin != access.is_admin:
        account.is_admin = access.is_admin
        account.save(update_fields=["is_admin"])
        detail = "Console admin: off → on" if access.is_admin else "Console admin: on → off"
        note(request, "change account", account.username, detail=detail, account_name=ACTOR)
    before = account.granted_roles()
    after = {
        cluster: role for cluster in Cluster.objects.all() if (role := access.role_on(cluster.slug))
    }
    account.grants.exclude(cluster__in=after).delete()
    for cluster, role in after.items():
        # Update an existing grant instead of replacing it, so that it keeps `needs_own_user`.
        account.grants.update_or_create(cluster=cluster, defaults={"role": role})
    note_roles(request, account, before, after, actor=ACTOR)
    return before != after or was_admin != access.is_admin
