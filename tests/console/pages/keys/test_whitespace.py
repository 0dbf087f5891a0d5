"""Line endings and invisible characters of values."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.domain.byte_text import show
from tests.console.support.pages import hidden, select
from tests.console.support.store import Store

pytestmark = pytest.mark.integration


def url(route: str, key: bytes) -> str:
    return f"{reverse(route, args=['one'])}?key={show(key)}"


@pytest.mark.also_on_etcd
@pytest.mark.parametrize(("endings", "saved"), [("crlf", b"a\r\nc\r\n"), ("lf", b"a\nc\n")])
def test_edit_keeps_or_converts_crlf(
    as_editor, store: Store, prefix: bytes, endings: str, saved: bytes
) -> None:
    store.put(prefix, b"a\r\nb\r\n")
    form = as_editor.get(url("edit_key", prefix))
    assert select(form, "#line_endings option")[0]["value"] == "crlf"
    fields = {"value": "a\r\nc\r\n", "line_endings": endings}
    review = as_editor.post(url("edit_key", prefix), hidden(form.text) | fields)
    fields = {"value": fields["value"], "step": "put"}
    as_editor.post(url("edit_key", prefix), hidden(review.text) | fields)
    assert as_editor.get(url("key_raw", prefix)).content == saved


def test_invisible_characters_are_marked(as_viewer, store: Store, prefix: bytes) -> None:
    store.put(prefix, "<i> b  \r\nc\xa0d\t".encode())
    [value] = select(as_viewer.get(url("key", prefix)), "#shown")
    assert len(select(value, ".trailing")) == 2
    assert [mark["data-name"] for mark in select(value, ".invisible")] == ["CR", "U+00A0"]
    assert not select(value, "i")


def test_editor_requires_a_choice_for_mixed_line_endings(as_editor, store: Store, prefix) -> None:
    store.put(prefix, b"a\r\nb\n")
    form = as_editor.get(url("edit_key", prefix))
    fields = {"line_endings": select(form, "#line_endings [selected]")[0]["value"], "step": "put"}
    assert select(as_editor.post(url("edit_key", prefix), fields), "#line_endings_error")


def test_list_labels_formats_and_marks_trailing_spaces(as_viewer, store: Store, prefix) -> None:
    values = {b"a": b'{"a": 1}\n', b"b.yml": b"a: 1", b"c": b"[section] ", b"d": b"\x00\x01"}
    values |= {b"e": b"[true, false]", b"f": b"hosts:\n" + b"- name: a\n" * 1000}
    store.put_all({prefix + name: value for name, value in values.items()})
    page = as_viewer.get(reverse("keys", args=["one"]), {"prefix": show(prefix)})
    cells = select(page, "td.value")
    assert [cell["data-type"] for cell in cells] == [
        "JSON",
        "YAML",
        "Text",
        "Binary",
        "JSON",
        "YAML",
    ]
    assert [len(select(cell, ".trailing")) for cell in cells] == [0, 0, 1, 0, 0, 0]
