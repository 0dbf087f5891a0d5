"""The time zone in which pages show times: the browser's, or UTC if the user has chosen it.

static/console.js sets both cookies.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, tzinfo
from functools import cache
from urllib.parse import unquote
from zoneinfo import ZoneInfo, available_timezones

from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.utils import timezone

ZONE_COOKIE = "keydeck_zone"
UTC_COOKIE = "keydeck_utc"

_zone_names = cache(available_timezones)


def zone_of(cookies: Mapping[str, str]) -> tzinfo:
    name = unquote(cookies.get(ZONE_COOKIE, ""))
    is_local = name and not cookies.get(UTC_COOKIE) and name in _zone_names()
    return ZoneInfo(name) if is_local else UTC


class TimeZoneMiddleware:
    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        with timezone.override(zone_of(request.COOKIES)):
            return self.get_response(request)
