"""Django middleware that adds security headers, compresses responses, caches static files, sets the
time zone, and rejects views that declare no access rule."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from datetime import UTC, tzinfo
from functools import cache
from typing import Any
from urllib.parse import unquote
from zoneinfo import ZoneInfo, available_timezones

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.http import FileResponse, HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.middleware.gzip import GZipMiddleware
from django.utils import timezone
from django.utils.deprecation import MiddlewareMixin

from console.web.errors import plain
from console.web.redirects import reload_path

# Everything that isn't listed is forbidden. Pages have no inline scripts or styles.
CONTENT_SECURITY_POLICY = "; ".join(
    [
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "font-src 'self'",
        "img-src 'self' data:",
        "connect-src 'self'",
        "form-action 'self'",
        "base-uri 'none'",
        "frame-ancestors 'none'",
    ]
)

HEADERS = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Permissions-Policy": "camera=(), geolocation=(), microphone=(), payment=(), usb=()",
    "Cross-Origin-Resource-Policy": "same-origin",
}

COMPRESSED_TYPES = {"text/html", "text/css", "text/javascript", "application/json", "image/svg+xml"}

ANONYMOUS_FORM_BYTES_MAX = 64 * 1024

GetResponse = Callable[[HttpRequest], HttpResponseBase]

ZONE_COOKIE = "keydeck_zone"
UTC_COOKIE = "keydeck_utc"

_zone_names = cache(available_timezones)


class SecurityHeadersMiddleware:
    """Security headers that Django doesn't set. A view may set a stricter policy, as downloads
    do."""

    def __init__(self, get_response: GetResponse) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        response = self.get_response(request)
        for name, value in HEADERS.items():
            response.headers.setdefault(name, value)
        if not request.path.startswith(settings.STATIC_URL):
            # Pages contain a cluster's data and must not be cached, not even for the Back button.
            response.headers.setdefault("Cache-Control", "no-store")
        return response


class CompressionMiddleware(GZipMiddleware):
    """Compresses pages, styles and scripts, but not downloads."""

    def process_response(
        self, request: HttpRequest, response: HttpResponseBase
    ) -> HttpResponseBase:
        kind = response.headers.get("Content-Type", "").partition(";")[0]
        if response.streaming or kind not in COMPRESSED_TYPES:
            return response
        return super().process_response(request, response)


class StaticResponseMiddleware(MiddlewareMixin):
    """Turns a streamed static file into an ordinary response, which can be compressed and needs no
    synchronous iterator under ASGI.

    If the URL has a hash of the file's content (`?v=`), browsers may cache the file for a year."""

    def process_response(
        self, request: HttpRequest, response: HttpResponseBase
    ) -> HttpResponseBase:
        if not (
            request.path.startswith(settings.STATIC_URL) and isinstance(response, FileResponse)
        ):
            return response
        with closing(response):
            whole = HttpResponse(response.getvalue(), status=response.status_code)
        whole.headers = response.headers
        if request.GET.get("v"):
            whole["Cache-Control"] = "max-age=31536000, public, immutable"
        return whole


class AccessMiddleware(MiddlewareMixin):
    """Rejects large forms of anonymous visitors, and views without a rule from `@allow`."""

    def process_request(self, request: HttpRequest) -> HttpResponse | None:
        # Limit the size here, because the CSRF check decodes a form before `@allow` runs, and
        # decoding can need 80 times the form's size in memory.
        is_anonymous_form = request.method == "POST" and not request.user.is_authenticated
        if is_anonymous_form and len(request.body) > ANONYMOUS_FORM_BYTES_MAX:
            text = "Nothing was changed. Click Back to sign in, and send the form again."
            return plain(request, "You aren't signed in", text, 401, back=reload_path(request))
        return None

    def process_view(
        self, request: HttpRequest, view: Callable[..., Any], args: Any, kwargs: Any
    ) -> None:
        """Raise `ImproperlyConfigured` if the view isn't decorated with `@allow`."""
        if not hasattr(view, "access_rule"):
            raise ImproperlyConfigured(
                f"{view.__module__}.{view.__name__} has no access rule; decorate it with @allow"
            )


def zone_of(cookies: Mapping[str, str]) -> tzinfo:
    """Return the time zone in which pages show times: the browser's, or UTC if the user has chosen
    it. static/console.js sets both cookies."""
    name = unquote(cookies.get(ZONE_COOKIE, ""))
    is_local = name and not cookies.get(UTC_COOKIE) and name in _zone_names()
    return ZoneInfo(name) if is_local else UTC


class TimeZoneMiddleware:
    def __init__(self, get_response: GetResponse) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        with timezone.override(zone_of(request.COOKIES)):
            return self.get_response(request)
