"""Recognizes browsers in which an account has signed in before, by a signed cookie.

Sign-in attempts from such a browser are throttled separately, so that failed attempts by others,
even from the same network address, don't lock the account's owner out.
"""

from __future__ import annotations

import hashlib
import secrets

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.urls import reverse

AGE_SECONDS_MAX = 365 * 24 * 3600


def identity(request: HttpRequest, username: str) -> str:
    """Return the browser's ID from its cookie, or "" if `username` has never signed in with it."""
    token = request.get_signed_cookie(
        _cookie(username), default="", salt=username, max_age=AGE_SECONDS_MAX
    )
    return f"browser:{token}" if token else ""


def remember(response: HttpResponse, username: str) -> None:
    response.set_signed_cookie(
        _cookie(username),
        secrets.token_urlsafe(16),
        salt=username,
        max_age=AGE_SECONDS_MAX,
        path=reverse("login"),
        secure=settings.SESSION_COOKIE_SECURE,
        httponly=True,
        samesite="Lax",
    )


def _cookie(username: str) -> str:
    return f"keydeck_known_{hashlib.sha256(username.encode()).hexdigest()[:16]}"
