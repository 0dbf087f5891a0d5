"""Decoders and what may be edited."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from console.domain.values.decoders import (
    SHOWN_BYTES_MAX,
    arrows_in_order,
    decode_hex,
    decode_json,
    decode_text,
    editable_text,
    fitting,
    line_endings_of,
    submitted_bytes,
    why_not_editable,
)


def form_round_trip(text: str) -> bytes:
    """Return the bytes that are saved after a browser submits the text with CRLF line ends."""
    sent = text.replace("\r\n", "\n").replace("\n", "\r\n")
    return submitted_bytes(sent, "\r\n" if "\r\n" in text else "\n")


@pytest.mark.integration
@given(st.one_of(st.binary(max_size=50), st.text(max_size=50).map(str.encode)))
def test_editable_value_is_unchanged_after_a_round_trip(value: bytes) -> None:
    text = editable_text(value)
    if text is not None and line_endings_of(text) != "mixed":
        assert form_round_trip(text) == value


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (b"a\xff", "byte 1 is not UTF-8"),
        (b"a\0b", "NUL"),
        (b"a\rb", "carriage return"),
    ],
)
def test_editor_gives_a_reason_when_a_value_cannot_be_edited_as_text(
    value: bytes, why: str
) -> None:
    assert editable_text(value) is None
    assert why in why_not_editable(value)


@pytest.mark.parametrize(
    ("value", "names"),
    [
        (b'{"a": 1}', ["json", "text", "hex"]),
        (b" [1]", ["json", "text", "hex"]),
        (b"42", ["text", "hex"]),
        (b"{broken", ["text", "hex"]),
        (b"\x00\x01", ["hex"]),
        (b"", ["text", "hex"]),
    ],
)
def test_most_specific_decoder_is_chosen_for_a_value(value: bytes, names: list[str]) -> None:
    assert [decoder.name for decoder in fitting(value)] == names


def test_json_formatting_keeps_all_digits_and_duplicate_object_keys() -> None:
    value = b'{"id":9223372036854775807123,"rate":1.50,"id":1e5}'
    assert decode_json(value).text == (
        '{\n  "id": 9223372036854775807123,\n  "rate": 1.50,\n  "id": 1e5\n}'
    )


def test_json_is_escaped_by_the_highlighter() -> None:
    html = decode_json(b'["<script>alert(1)</script>"]').html
    assert html is not None
    assert "<script>" not in html
    assert "&lt;script&gt;" in html


def test_yaml_is_escaped_and_its_keys_and_quoted_texts_are_coloured() -> None:
    value = b"# <b>\n<i>: '<u>'\n? &a \xc3\xa9\n: <s>\n"
    [yaml, *_] = fitting(value)
    assert yaml.name == "yaml"
    assert yaml.decode(value).html == (
        '# &lt;b&gt;\n<span class="nt">&lt;i&gt;</span>: '
        '<span class="s2">&#x27;&lt;u&gt;&#x27;</span>\n'
        '? &amp;a <span class="nt">é</span>\n: &lt;s&gt;\n'
    )


def test_json_too_deep_to_print_is_shown_as_text() -> None:
    value = b"[" * 900 + b"]" * 900
    assert decode_json(value).text.startswith("[")


def test_binary_value_is_shown_as_a_hex_dump() -> None:
    assert decode_hex(bytes(range(65, 82))).text.splitlines() == [
        "00000000  41 42 43 44 45 46 47 48  49 4a 4b 4c 4d 4e 4f 50  ABCDEFGHIJKLMNOP",
        "00000010  51                                                Q",
    ]


def test_long_value_is_truncated_with_a_note() -> None:
    decoded = decode_text(b"x" * (SHOWN_BYTES_MAX + 10))
    assert decoded.is_cut
    assert (decoded.shown, decoded.size) == (SHOWN_BYTES_MAX, SHOWN_BYTES_MAX + 10)


def test_values_cannot_inject_markup() -> None:
    # Bidirectional overrides and control characters are escaped; they could falsify a diff.
    assert decode_text("a\u202eb\x1b[0m\tc".encode()).text == "a\\u202eb\\u001b[0m\tc"
    assert "\u202e" not in decode_json('["\u202e"]'.encode()).text
    assert "\\ud800" in decode_json(b'["\\ud800"]').text


def test_arrow_gets_a_direction_only_in_right_to_left_text() -> None:
    assert arrows_in_order("é → b") == "é → b"
    assert arrows_in_order("دانا → דנה") == "دانا \N{LEFT-TO-RIGHT MARK}→ דנה"
