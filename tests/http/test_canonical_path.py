"""Paths as Go's HTTP server cleans them; compared with etcd 3.7.1."""

from __future__ import annotations

import pytest

from kvserver.http.canonical_path import canonical_path, redirect_to_canonical_path
from kvserver.transport import HttpRequest
from kvserver.transport.remote import Remote


@pytest.mark.parametrize(
    ("path", "canonical"),
    [
        ("//v3/kv/range", "/v3/kv/range"),
        ("/v3//kv/range", "/v3/kv/range"),
        ("/v3/kv/../kv/range", "/v3/kv/range"),
        ("/v3/./kv/range", "/v3/kv/range"),
        ("/v3/kv/range//", "/v3/kv/range/"),
        ("/v3/kv/range/", "/v3/kv/range/"),
        ("/v3/..", "/"),
        ("/.", "/"),
        ("//", "/"),
        ("/", "/"),
        ("/.well-known", "/.well-known"),
        ("//other.example/../x", "/x"),
    ],
)
def test_url_path_is_normalized_as_in_go(path: str, canonical: str) -> None:
    assert canonical_path(path) == canonical


def location(path: str, query: str = "") -> str | None:
    found = redirect_to_canonical_path(HttpRequest("POST", path, query, {}, b"", Remote("")))
    if found is None:
        return None
    assert found.status == 307
    return found.headers["Location"]


def test_redirect_keeps_the_query() -> None:
    assert location("//health", "serializable=true&x=%20") == "/health?serializable=true&x=%20"


def test_canonical_path_is_not_redirected() -> None:
    assert location("/health") is None


def test_redirect_never_leads_to_another_host() -> None:
    assert location("//other.example/x") == "/other.example/x"
    assert location("//\\other.example/x") == "/%5Cother.example/x"
