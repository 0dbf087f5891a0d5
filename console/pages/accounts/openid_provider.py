"""Talks to the OpenID provider with authlib. Imported at the first sign-in, because authlib takes a
quarter of a second."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import requests
from authlib.integrations.base_client import OAuthError
from authlib.integrations.django_client import OAuth
from django.conf import settings
from django.http import HttpRequest, HttpResponse


class ProviderError(Exception):
    """The provider doesn't answer, or it refuses."""


def redirect_to_provider(request: HttpRequest, back_url: str) -> HttpResponse:
    """Raises `ProviderError`."""
    with _errors():
        response: HttpResponse = _client().authorize_redirect(request, back_url)
        return response


def claims_of(request: HttpRequest) -> dict[str, Any]:
    """What the provider says about the person who comes back from it. Raises `ProviderError`."""
    with _errors():
        claims: dict[str, Any] = _client().authorize_access_token(request)["userinfo"]
        return claims


def _client() -> Any:
    return _registered(settings.OIDC_ISSUER, settings.OIDC_CLIENT_ID, settings.OIDC_CLIENT_SECRET)


@cache
def _registered(issuer: str, client_id: str, client_secret: str) -> Any:
    return OAuth().register(
        "provider",
        server_metadata_url=f"{issuer.rstrip('/')}/.well-known/openid-configuration",
        client_id=client_id,
        client_secret=client_secret,
        client_kwargs={"scope": settings.OIDC_SCOPE, "code_challenge_method": "S256"},
    )


@contextmanager
def _errors() -> Iterator[None]:
    try:
        yield
    except (OAuthError, requests.RequestException, KeyError) as error:
        raise ProviderError(str(error)) from error
