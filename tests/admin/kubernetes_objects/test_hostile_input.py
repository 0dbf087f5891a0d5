"""Decoding any stored value or YAML text returns an object or raises `ObjectError`."""

from __future__ import annotations

import pytest

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode, embedded, encode
from kvserver.admin.kubernetes_objects.yaml_text import from_yaml, to_yaml
from kvserver.wire.fields import BYTES, write_field

ALIASES = "a0: &a0 [1]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))


@pytest.mark.parametrize(
    "text",
    [
        "a: &a [*a]",
        "a: !!set {b}",
        "a: !!bool x",
        "a: !!timestamp x",
        "a: !!binary YQ==",
        pytest.param("a: " + "9" * 5000, id="digits"),
        pytest.param("[" * 1000, id="deep"),
        pytest.param("- " * 100_000, id="deeper than the stack"),
        pytest.param(ALIASES, id="aliases"),
    ],
)
def test_yaml_that_json_cannot_express_is_refused(text: str) -> None:
    with pytest.raises(ObjectError):
        from_yaml(text)


def test_non_string_yaml_keys_are_converted_to_strings() -> None:
    assert from_yaml("9000: a\ntrue: b") == {"9000": "a", "true": "b"}


@pytest.mark.parametrize("text", ["y", "N", "08", "1234e56", "0o17", "0X_f", "-.5", "a\x85\nb"])
def test_string_that_kubectl_would_misread_is_quoted(text: str) -> None:
    assert to_yaml([text]).startswith('- "')
    assert from_yaml(to_yaml({text: text})) == {text: text}


def test_deeply_nested_unknown_field_is_kept() -> None:
    body = b""
    for _ in range(2000):
        body = write_field(99, BYTES, body)
    value = MAGIC + write_field(1, BYTES, b"\n\2v1\x12\3Pod") + write_field(2, BYTES, body)
    assert body in encode(decode(value))


def test_deeply_nested_json_is_refused() -> None:
    with pytest.raises(ObjectError, match="nested too deeply"):
        to_yaml(decode(b'{"a":' * 600 + b"1" + b"}" * 600))


def test_truncated_protobuf_envelope_is_rejected() -> None:
    with pytest.raises(ObjectError, match="cut off"):
        embedded(MAGIC + b"\n\x20")


def test_protobuf_map_value_with_the_wrong_wire_type_is_rejected() -> None:
    config_map = write_field(2, BYTES, b"\n\1k\x10\1")
    value = write_field(1, BYTES, b"\n\2v1\x12\tConfigMap") + write_field(2, BYTES, config_map)
    with pytest.raises(ObjectError, match="data: field 2 has the wire type 0"):
        decode(MAGIC + value)


@pytest.mark.parametrize("text", ["=", "<<", "22:22", "1:20.5", "1234e567", "0x_"])
def test_plain_scalar_that_is_a_string_for_kubectl_stays_one(text: str) -> None:
    assert from_yaml(f"a: {text}\n<<: {{b: 0644, c: 1e3}}") == {"a": text, "b": 420, "c": 1000}


def test_json_is_not_read_by_the_rules_of_yaml() -> None:
    assert from_yaml('{\n\t"a": "\\ud83d\\ude00\x85\x7f"}') == {"a": "\U0001f600\x85\x7f"}
