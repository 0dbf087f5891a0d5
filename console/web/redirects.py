"""Finds the page to which a request returns. The result never leaves the console."""

from __future__ import annotations

from urllib.parse import urlsplit

from django import forms
from django.http import HttpRequest
from django.urls import reverse
from django.utils.http import url_has_allowed_host_and_scheme

from console.web.forms import Form

PATH_CHARACTERS_MAX = 4000


class _NextForm(Form):
    next = forms.CharField()


def next_path(request: HttpRequest) -> str:
    """Return the request's `next` parameter if it is an absolute path on this site, else ""."""
    return _own_path(_NextForm.posted(request)["next"].value() or request.GET.get("next", ""))


def referring_path(request: HttpRequest) -> str:
    """Return the path and query of the page that sent the request, or "" if it is unknown."""
    try:
        url = urlsplit(request.headers.get("Referer", ""))
    except ValueError:
        return ""
    return _own_path(f"{url.path}?{url.query}" if url.query else url.path)


def reload_path(request: HttpRequest) -> str:
    """Return the page that Back and Reload open instead of sending this POST request again.

    That is the page with the form. If a dialog sent the form, it is the form's separate page."""
    referrer = referring_path(request)
    match = request.resolver_match
    rule = getattr(match.func, "access_rule", None) if match else None
    if rule and "GET" in rule.methods and urlsplit(referrer).path != request.path:
        return request.get_full_path()
    return referrer or reverse("home")


def _own_path(path: str) -> str:
    is_ours = path.startswith(reverse("home")) and url_has_allowed_host_and_scheme(
        path, allowed_hosts=None
    )
    return path if is_ours and len(path) <= PATH_CHARACTERS_MAX else ""
