"""Validates the `next` URL of a request, so that redirects never leave the console."""

from __future__ import annotations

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
    path = _NextForm.posted(request)["next"].value() or request.GET.get("next", "")
    is_ours = path.startswith(reverse("home")) and url_has_allowed_host_and_scheme(
        path, allowed_hosts=None
    )
    return path if is_ours and len(path) <= PATH_CHARACTERS_MAX else ""
