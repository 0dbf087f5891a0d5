"""Talks to the OpenID Connect provider during single sign-on, using authlib.

1. `redirect_to_provider` sends the browser to the provider's sign-in page.
2. When the browser returns, `claims_of` fetches the user's claims, such as ID, name and groups.

This module isn't imported until the first sign-in, because importing authlib takes 0.25 s."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any
from urllib.parse import quote

import requests
from authlib.integrations.base_client import OAuthError
from authlib.integrations.django_client import DjangoOAuth2App, OAuth
from authlib.integrations.requests_client.oauth2_session import OAuth2ClientAuth
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from joserfc.errors import JoseError

from console.domain.accounts.group_roles import needs_groups
from console.domain.https import certificate_problem, verify_option

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT_SECONDS = 30
DEFAULT_SCOPE = "openid email profile"
GROUPS_SCOPE_SESSION_KEY = "sso-added-groups-scope"
STARTED_SIGN_INS_MAX = 20
"""How many unfinished sign-ins a session keeps. Each tab can start one; authlib sets no limit."""


class ProviderError(Exception):
    """The provider is unreachable or has rejected the request."""


class GroupsScopeRejected(Exception):
    """The provider offers the scope `groups`, but not to the console. Start again without it."""


def redirect_to_provider(
    request: HttpRequest, callback_url: str, *, may_add_groups_scope: bool
) -> HttpResponse:
    """Return a redirect to the provider's sign-in page, from which the browser returns to
    `callback_url`. Raises `ProviderError` if the provider's configuration can't be fetched."""
    with _as_provider_error():
        client = _client()
        adds_groups = may_add_groups_scope and _should_add_groups_scope(client)
        scope = f"{DEFAULT_SCOPE} groups" if adds_groups else settings.OIDC_SCOPE or DEFAULT_SCOPE
        response: HttpResponse = client.authorize_redirect(request, callback_url, scope=scope)
    request.session[GROUPS_SCOPE_SESSION_KEY] = adds_groups
    started = [key for key in dict(request.session) if key.startswith("_state_")]
    for key in started[:-STARTED_SIGN_INS_MAX]:
        del request.session[key]
    return response


def _should_add_groups_scope(client: Any) -> bool:
    """Dex and Authelia send groups only for the scope `groups`. Entra ID has no such scope."""
    if settings.OIDC_SCOPE or not needs_groups(settings.OIDC_ROLES):
        return False
    return "groups" in (client.load_server_metadata().get("scopes_supported") or [])


def claims_of(request: HttpRequest) -> dict[str, Any]:
    """Return the user's claims, given the request with which the browser returns from the provider.

    Raises `ProviderError` if this session didn't start the sign-in, or if the provider is
    unreachable, rejects the sign-in or sends an invalid token. Raises `GroupsScopeRejected` if the
    sign-in must be repeated."""
    with _as_provider_error():
        client = _client()
        # Check OAuth's `state` parameter first. Otherwise authlib would report the error text in
        # the URL, which an attacker can choose.
        if not client.framework.get_state_data(request.session, request.GET.get("state")):
            raise ProviderError("the sign-in attempt has expired or was started in another browser")
        has_added_scope = request.session.pop(GROUPS_SCOPE_SESSION_KEY, False)
        if has_added_scope and request.GET.get("error") == "invalid_scope":
            raise GroupsScopeRejected
        token = client.authorize_access_token(request)
        if "userinfo" not in token:
            raise ProviderError("the provider sent no ID token. The scopes must include openid.")
        claims: dict[str, Any] = token["userinfo"]  # only the ID token's claims
        audience = claims["aud"]
        audiences = audience if isinstance(audience, list) else [audience]
        if client.client_id not in audiences:
            raise ProviderError("the ID token is for another application")
        if _is_incomplete(claims) and "userinfo_endpoint" in client.load_server_metadata():
            # Omit the expiry time, because authlib regards a token as expired a minute early.
            user_info = client.userinfo(token={"access_token": token["access_token"]})
            if user_info["sub"] != claims["sub"]:
                raise ProviderError("the UserInfo response is for another user")
            return {**user_info, **claims}
        return claims


def _is_incomplete(claims: dict[str, Any]) -> bool:
    """Whether an ID token lacks the user's name or groups. Providers may send both only from the
    UserInfo endpoint (OpenID Connect Core §5.4)."""
    if needs_groups(settings.OIDC_ROLES) and settings.OIDC_GROUPS_CLAIM not in claims:
        return True
    return not (claims.get("preferred_username") or claims.get("email"))


class _Client(DjangoOAuth2App):
    def fetch_jwk_set(self, force: bool = False) -> Any:
        """Read the signing keys at each sign-in. authlib would cache them until a token has an
        unknown key ID, and so miss a key that was withdrawn, or replaced under the same ID."""
        key_set = super().fetch_jwk_set(force=True)
        if not key_set.get("keys"):
            raise ProviderError(
                "the provider publishes no signing keys. At the provider, select a signing key for"
                " the console, such as an RSA key."
            )
        return key_set

    def fetch_access_token(self, redirect_uri: Any = None, **options: Any) -> Any:
        """Request the access token, trying each form of the client's credentials.

        Every OAuth error except `invalid_grant` is retried, because providers report wrong
        credentials with different codes."""
        errors = []
        for credentials in self._credential_forms():
            try:
                return super().fetch_access_token(redirect_uri, auth=credentials, **options)
            except OAuthError as error:
                errors.append(error)
                if error.error == "invalid_grant":
                    break
        if errors[0].error in ("invalid_client", "unauthorized_client"):
            raise ProviderError(
                f"the provider rejected the console's credentials ({errors[0]}). Check"
                " KEYDECK_OIDC_CLIENT_ID and KEYDECK_OIDC_CLIENT_SECRET."
            )
        raise errors[0]

    def _credential_forms(self) -> list[Any]:
        """Return the ways to send the client's ID and secret, in the order in which to try them.

        Only some providers decode the Authorization header as RFC 6749 §2.3.1 requires. Others
        want the credentials in the body, either from all clients or only from this one."""
        plain = (self.client_id, self.client_secret)
        encoded = tuple(quote(part or "", safe="") for part in plain)
        in_header = [None] if encoded == plain else [None, encoded]  # None is authlib's default
        in_body = OAuth2ClientAuth(*plain, auth_method="client_secret_post")
        methods = self.load_server_metadata().get("token_endpoint_auth_methods_supported") or []
        if "client_secret_post" in methods and "client_secret_basic" not in methods:
            return [in_body, *in_header]
        return [*in_header, in_body]


def _client() -> Any:
    return _registered_client(
        settings.OIDC_ISSUER, settings.OIDC_CLIENT_ID, settings.OIDC_CLIENT_SECRET, verify_option()
    )


@cache
def _registered_client(issuer: str, client_id: str, client_secret: str, verify: str | bool) -> Any:
    return OAuth().register(
        "provider",
        client_cls=_Client,
        server_metadata_url=f"{issuer.rstrip('/')}/.well-known/openid-configuration",
        client_id=client_id,
        client_secret=client_secret,
        client_kwargs={
            "code_challenge_method": "S256",
            "encode_client_credentials": False,  # see `_credential_forms`
            "default_timeout": REQUEST_TIMEOUT_SECONDS,
            "verify": verify,
        },
    )


@contextmanager
def _as_provider_error() -> Iterator[None]:
    try:
        yield
    except requests.RequestException as error:
        logger.warning("A request to the OpenID provider failed: %s", error)
        if problem := certificate_problem(str(error)):
            raise ProviderError(f"the provider's {problem}") from error
        raise ProviderError(
            "the provider isn't responding correctly. Try again later. The console's log has the "
            "details."
        ) from error
    except (OAuthError, JoseError, KeyError, ValueError) as error:
        raise ProviderError(str(error).removesuffix(": ")) from error
