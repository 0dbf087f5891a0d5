"""Validates the `next` URL of a request, so that redirects never leave the console."""

from __future__ import annotations

from django.http import HttpRequest
from django.urls import reverse
from django.utils.http import url_has_allowed_host_and_scheme

PATH_CHARACTERS_MAX = 4000


def next_path(request: HttpRequest) -> str:
    """Return the request's `next` parameter if it is an absolute path on this site, else ""."""
    path = request.POST.get("next") or request.GET.get("next", "")
    is_ours = path.startswith(reverse("home")) and url_has_allowed_host_and_scheme(
        path, allowed_hosts=None
    )
    return path if is_ours and len(path) <= PATH_CHARACTERS_MAX else ""
