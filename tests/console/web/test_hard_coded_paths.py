"""No source file contains an absolute URL path, which would break under a sub-path."""

from __future__ import annotations

import re

import pytest
from django.urls import get_resolver

from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.integration

IN_MARKUP = r"""(?:href|src|action|hx-(?:get|post)|ws-connect)=["']/|url\(["']?/"""
IN_CALLS = r"""\b(?:fetch|redirect|WebSocket|URL)\(f?["'`]/|path=/;"""
ALLOWED = {"urls.py", "probes.py", "settings.py"}


def hard_coded(text: str) -> list[str]:
    first = {str(route.pattern).partition("/")[0] for route in get_resolver().url_patterns}
    names = "|".join((first | {"ws", "static", "healthz"}) - {""})
    return re.findall(rf"""{IN_MARKUP}|{IN_CALLS}|["'`]/(?:{names})[/?"'`]""", text)


@pytest.mark.parametrize(
    "text",
    ['<a href="/">', 'f"/c/{slug}/keys"', "`/ws/c/${slug}`", 'redirect("/")', "url(/a.woff2)"],
)
def test_hard_coded_path_is_detected(text: str) -> None:
    assert hard_coded(text)


def test_no_source_file_has_a_hard_coded_path() -> None:
    patterns = ("templates/**/*.html", "static/**/*.js", "static/**/*.css", "console/**/*.py")
    paths = [path for pattern in patterns for path in REPOSITORY.glob(pattern)]
    found = {
        str(path.relative_to(REPOSITORY)): matches
        for path in paths
        if path.name not in ALLOWED and path.parent.name != "vendor"
        if (matches := hard_coded(path.read_text()))
    }
    assert found == {}
