r"""Bytes as text without loss of information."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from console.domain.byte_text import is_plain, parse, show


@given(st.binary(max_size=60))
def test_bytes_converted_to_text_and_back_are_unchanged(data: bytes) -> None:
    assert parse(show(data)) == data


@pytest.mark.integration
@given(st.text(max_size=40).map(str.encode))
def test_utf8_bytes_converted_to_text_and_back_are_unchanged(data: bytes) -> None:
    assert parse(show(data)) == data


@pytest.mark.integration
@given(st.binary(max_size=30), st.binary(max_size=30))
def test_different_bytes_are_shown_as_different_text(first: bytes, second: bytes) -> None:
    assert (show(first) == show(second)) == (first == second)


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"/app/config", "/app/config"),
        ("/größe/日本".encode(), "/größe/日本"),
        (b"\x00\xff\x1f", r"\x00\xff\x1f"),
        (b"a\\b", r"a\\b"),
        (b"line\nnext", r"line\x0anext"),
        (b" edge ", r"\x20edge\x20"),
        ("\u202etxt.exe".encode(), r"\xe2\x80\xaetxt.exe"),  # right-to-left override
        ("zero\u200bwidth".encode(), r"zero\xe2\x80\x8bwidth"),
        (b"caf\xc3", r"caf\xc3"),  # a character cut in two
        (b"", ""),
    ],
)
def test_invisible_and_invalid_bytes_are_escaped(data: bytes, text: str) -> None:
    assert show(data) == text
    assert parse(text) == data


@pytest.mark.parametrize("text", ["\\", r"\x", r"\xg0", r"\n", r"end\\\ "])
def test_invalid_escape_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="backslash"):
        parse(text)


def test_bytes_count_as_plain_text_only_if_they_need_no_escapes() -> None:
    assert is_plain("ü".encode())
    assert not is_plain(b"\xff")
    assert not is_plain(b"a\\")
