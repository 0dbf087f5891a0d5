"""A search in values finds the text that the console shows for them."""

from __future__ import annotations

import gzip
from types import SimpleNamespace
from typing import Any

import pytest

from console.domain.keys.search import Needle
from console.domain.values.masking import masked
from tests.console.support import shapes


def test_kubernetes_object_is_searched_as_yaml() -> None:
    key: Any = SimpleNamespace(value=shapes.deployment(5))
    assert Needle.parse("replicas: 5", in_values=True).find(key)
    assert not Needle.parse("replicas: 4", in_values=True).find(key)


ROUTE = rb'{"uri":"\/v7\/orders","count":100,"city":"Z\u00fcrich","say":"\u0022hi\u0022\n"}'


@pytest.mark.parametrize(
    ("value", "text", "hit"),
    [
        (ROUTE, "/v7/orders", "/v7/orders"),
        (ROUTE, '"count": 100', '"count": 100'),
        (ROUTE, '100,   "city": "ZÜRICH"', '100,"city":"Zürich"'),
        (ROUTE, r"\"hi\"\n", r"\"hi\"\n"),
        (ROUTE, r"Z\u00fc", r"Z\u00fc"),
        (ROUTE, "co unt", None),
        (gzip.compress(ROUTE, mtime=0), "zürich", "Zürich"),
        (b"\x81\xa5count\x64", '"count": 100', '"count": 100'),
        (b'{"count" :\n 100}', '"count":100', '"count":100'),
        (rb'{"path":"C:\\tmp"}', r"C:\\tmp", r"C:\\tmp"),
        (b"two\n  lines", "two lines", "two lines"),
        (b"\xff" + "İİ Übersicht!".encode(), "über*sicht", "Übersicht"),
        ("Straße 1".encode(), "STRASSE", "Straße"),
    ],
)
def test_value_is_found_despite_spacing_escapes_and_case(value, text, hit) -> None:
    key: Any = SimpleNamespace(value=value)
    found = Needle.parse(text, ignores_case=True, in_values=True).find(key)
    assert (found and found.hit.decode()) == hit


def test_case_of_a_name_matters_only_if_asked() -> None:
    key: Any = SimpleNamespace(key="/Übersicht".encode())
    assert Needle.parse("übersicht", ignores_case=True).find(key)
    assert not Needle.parse("übersicht").find(key)


@pytest.mark.parametrize(
    "value", [gzip.compress(b'{"password":"hunter2"}', mtime=0), b"\x81\xa8password\xa7hunter2"]
)
@pytest.mark.parametrize("text", ["password", "hunt"])
def test_excerpt_of_an_encoded_value_is_masked(value, text) -> None:
    key: Any = SimpleNamespace(value=value)
    needle = Needle.parse(text, in_values=True)
    assert needle.find(key)
    assert "er2" not in repr(needle.find(key, masked))
