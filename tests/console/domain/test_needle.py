"""A search in values finds the text that the console shows for them."""

from __future__ import annotations

import gzip
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from console.domain.keys.search import Needle
from console.domain.values import decoders
from console.domain.values.masking import masked
from kvserver.admin.kubernetes_objects.objects import decode, encode
from kvserver.admin.kubernetes_objects.yaml_text import to_yaml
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


def config_map(text: str) -> Any:
    content = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"name": text}}
    return SimpleNamespace(value=encode(content))


def test_kubernetes_object_is_written_as_yaml_only_if_it_may_match(monkeypatch) -> None:
    monkeypatch.setattr(decoders, "to_yaml", lambda _: pytest.fail("YAML was written"))
    key = config_map(r"node-017 in Zürich \u0026 4")
    assert not Needle.parse("name: zürich", in_values=True).find(key)
    assert not Needle.parse("name: 4", in_values=True).find(key)
    assert not Needle.parse("name: node-018", in_values=True).find(key)
    assert not Needle.parse("東京", in_values=True).find(key)
    assert Needle.parse("node-017", in_values=True).matches(key)


def test_words_that_resemble_escapes_cause_no_backtracking() -> None:
    """A regular expression can't tell the word `n` from the end of `\\n`, and would never end."""
    key = config_map("needle" + "\n" * 40 + "end")
    assert not Needle.parse("n " * 20 + "q", in_values=True).find(key)


@pytest.mark.integration
@given(
    st.text("aZß2nt§\xa0 \n\t\0\x1b\x85\u2028-._:'\"\\|#😀", max_size=8), st.booleans(), st.data()
)
def test_every_part_of_the_displayed_yaml_is_found(
    text: str, ignores_case: bool, data: st.DataObject
) -> None:
    key = config_map(text)
    shown = to_yaml(decode(key.value))
    start = data.draw(st.integers(shown.index("name"), shown.index("kind")))
    part = shown[start : start + data.draw(st.integers(1, 12))]
    assert Needle(part.encode(), ignores_case, in_values=True).find(key)


@pytest.mark.parametrize("padding", range(3))
def test_excerpt_does_not_cut_a_character(padding: int) -> None:
    value = ("名称" * 30 + "x" * padding + "端口" + "x" * padding + "名称" * 30).encode()
    found = Needle.parse("端口", in_values=True).find(SimpleNamespace(value=value))
    assert "端口" in (found.before + found.hit + found.after).decode()
