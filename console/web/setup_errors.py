"""Error pages for a full disk, and for a proxy or database that is set up incorrectly.

These pages are rendered without the request, and therefore without the session and the database.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from django.conf import settings
from django.core.exceptions import DisallowedHost
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.shortcuts import render

from console.domain.disk_space import DISK_FULL
from kvserver import guides

log = logging.getLogger(__name__)
SHOWN_HEADER_CHARACTERS_MAX = 260
GUIDES = {
    "proxy": "console-setup#put-the-console-behind-nginx",
    "database": "console-setup#postgresql",
    "disk": "console-setup#if-the-disk-is-full",
}


class ProxyMiddleware:
    """Explains requests that a proxy has forwarded incorrectly, and limits all cookies to the
    console's base path."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        response = _proxy_error(request) or self.get_response(request)
        for cookie in response.cookies.values():
            if not cookie["path"].startswith(f"{settings.BASE_PATH}/"):
                cookie["path"] = settings.BASE_PATH
        return response


def _proxy_error(request: HttpRequest) -> HttpResponse | None:
    if request.path.startswith(settings.STATIC_URL):
        return None  # the error pages need their styles
    try:
        request.get_host()
    except DisallowedHost:
        host = request.headers.get("Host", "")[:SHOWN_HEADER_CHARACTERS_MAX]
        text = (
            f"The console doesn't accept requests for {host}."
            " Add the host name, without the port, to KEYDECK_ALLOWED_HOSTS and restart the"
            " console. The Helm chart's setting is console.hosts."
        )
        return _page("host", "Host name not allowed", text, 400)
    headers = request.headers
    if "Sec-WebSocket-Key" in headers and headers.get("Upgrade", "").lower() != "websocket":
        text = "Configure the reverse proxy to forward the Upgrade and Connection headers."
        log.warning("A WebSocket request arrived as plain HTTP. %s", text)
        return _page("upgrade", "WebSocket upgrade required", text, 426)
    if headers.get("X-Forwarded-Prefix", "").strip("/") and not settings.BASE_PATH:
        text = "The proxy serves the console under a sub-path. Set KEYDECK_BASE_PATH to that path."
        return _page("base-path", "Base path not configured", text, 400)
    if settings.HTTPS and headers.get("X-Forwarded-Proto") == "https" and not request.is_secure():
        return _https_not_detected(400)  # the redirect to HTTPS would never end
    return None


def rejected_origin(request: HttpRequest) -> HttpResponse:
    """Explain why a form's Origin header failed the CSRF check."""
    origin = request.headers.get("Origin", "")[:SHOWN_HEADER_CHARACTERS_MAX]
    host = request.get_host()
    if origin == f"https://{host}":
        return _https_not_detected(403)
    text = (
        f"The form was sent from {origin}, but the console received it as {host}. Nothing was"
        " changed. If both are this console, configure the reverse proxy to forward the Host"
        " header, including the port, or add the public address to KEYDECK_TRUSTED_ORIGINS."
    )
    return _page("origin", "Request from another address", text, 403)


def _https_not_detected(status: int) -> HttpResponse:
    text = (
        "Your browser uses HTTPS, but the console receives plain HTTP. Configure the reverse proxy"
        " to set the X-Forwarded-Proto header, and set KEYDECK_BEHIND_PROXY=1."
    )
    return _page("https", "HTTPS proxy not configured", text, status)


def database_unavailable() -> HttpResponse:
    text = (
        "The console can't use its own database. Try again in a moment. If this continues, check"
        " the console's log, the database and KEYDECK_DATABASE_URL."
    )
    return _page("database", "Database unavailable", text, 503)


def disk_full(outcome: str) -> HttpResponse:
    """Explain a full disk. `outcome` says whether the request has changed the cluster."""
    return _page("disk", "The disk is full", f"{DISK_FULL} {outcome}".rstrip(), 507)


def _page(state: str, title: str, text: str, status: int) -> HttpResponse:
    context = {"state": state, "title": title, "text": text, "theme": "system"}
    context["guide"] = guides.command(GUIDES.get(state, GUIDES["proxy"]))
    return render(None, "errors/setup.html", context, status=status)
