"""Protobuf and Kubernetes values are decoded without a schema; YAML is distinguished from text."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from console.domain.values import masking
from console.domain.values.decoders import DECODERS, fitting
from console.domain.values.protobuf_text import (
    is_message,
    message_text,
)
from kvserver.admin.kubernetes_objects.objects import encode
from kvserver.proto import kv_pb2, rpc_pb2


def field(number: int, data: bytes) -> bytes:
    assert len(data) < 128
    return bytes([number << 3 | 2, len(data)]) + data


def test_kubernetes_object_is_shown_as_yaml() -> None:
    pod = {"kind": "Pod", "apiVersion": "v1", "metadata": {"name": "web-7f9"}}
    [first, *_] = fitting(encode(pod))
    assert first.name == "kubernetes"
    decoded = first.decode(encode(pod))
    assert decoded.text.startswith("apiVersion: v1\nkind: Pod\nmetadata:\n  name: web-7f9\n")
    assert decoded.html is not None


def test_values_of_a_kubernetes_secret_are_shown_only_on_request() -> None:
    data = {"password": "aHVudGVyMg==", "key": "//4="}
    secret = {"kind": "Secret", "apiVersion": "v1", "metadata": {"name": "db"}, "data": data}
    secret["metadata"]["annotations"] = {"last-applied-configuration": "aHVudGVyMg=="}
    [only] = fitting(encode(secret))
    assert "aHVudGVyMg" not in only.decode(encode(secret)).text
    with masking.request_scope():
        masking.current().is_revealed = True
        text = fitting(encode(secret))[0].decode(encode(secret)).text
    assert "  password: hunter2\n" in text
    assert "  key: //4=\n" in text


@pytest.mark.parametrize("value", [b"k8s\x00", b"k8s\x00\xff", b"k8s\x00" + field(9, b"x"), b"k8s"])
def test_truncated_kubernetes_object_is_not_decoded(value: bytes) -> None:
    assert "kubernetes" not in [decoder.name for decoder in fitting(value)]


def test_protobuf_numbers_keep_all_64_bits() -> None:
    message = rpc_pb2.TxnRequest(
        success=[
            rpc_pb2.RequestOp(
                request_put=rpc_pb2.PutRequest(key=b"\xff\x00", value=b"text", lease=2**63 - 1)
            )
        ]
    ).SerializeToString()
    text = message_text(message)
    assert "9223372036854775807" in text
    assert "0xff00" in text
    assert '"text"' in text
    assert text.count("{") == text.count("}") == 2
    negative = kv_pb2.KeyValue(key=b"\x80", lease=-5).SerializeToString()
    assert ": -5" in message_text(negative)


def test_text_and_truncated_data_are_not_decoded_as_messages() -> None:
    assert not is_message(b"\x0a\x03abc".replace(b"\x03", b"\x09")[:4])
    assert not is_message(b"hello")
    assert not is_message(b"")
    assert not is_message(b"\n\x05hello"[:4])
    assert is_message(b"\x0a\x05hello" + b"\x10\x96\x01")
    assert not is_message(b"\x08" + b"\xff" * 11)


@pytest.mark.integration
@settings(deadline=None)
@given(st.one_of(st.binary(max_size=200), st.binary(max_size=60).map(lambda b: b"k8s\x00" + b)))
def test_decoders_offered_for_random_bytes_never_raise(value: bytes) -> None:
    found = fitting(value)
    assert found[-1].name == "hex" or found[0].decode(value).is_masked
    for decoder in found:
        decoded = decoder.decode(value)
        assert "\x00" not in decoded.text
        assert "\u202e" not in decoded.text


@pytest.mark.integration
@settings(deadline=None)
@given(st.recursive(st.binary(max_size=5), lambda inner: inner.map(lambda b: field(1, b[:100]))))
def test_decoding_nested_protobuf_messages_terminates(value: bytes) -> None:
    if is_message(value):
        assert message_text(value)


def test_message_with_very_many_fields_is_truncated() -> None:
    assert not is_message(b"\x08\x80\x01" * 30_000)  # rejected early
    deep = b"\xff"
    for _ in range(40):
        deep = field(1, deep[-100:])
    assert message_text(deep).count("{") <= 12


@pytest.mark.parametrize(
    ("value", "is_yaml"),
    [
        (b"a: 1\nb: [x]\n", True),
        (b"- a\n- b\n", True),
        (b"# note\na: &x 1\nb: *x\n", True),
        (b"---\na: 1\n---\nb: 2\n", True),
        (b"a: 1", False),  # a single line is shown as text
        (b"just\nsome words\n", False),
        (b'{"a":\n1}', False),  # JSON has a separate decoder
        (b"a: 1\n\tb: [", False),
        (b"a: 1\nb: \xff", False),
        (b"- " * 20_000 + b"\nx", False),
        (b"a: x\n" * 100_000, False),
    ],
)
def test_yaml_is_distinguished_from_text(value: bytes, is_yaml: bool) -> None:
    names = [decoder.name for decoder in fitting(value)]
    assert (names[0] == "yaml") is is_yaml


def test_highlighted_yaml_keeps_comments_and_escapes_markup() -> None:
    [decoder] = [item for item in DECODERS if item.name == "yaml"]
    value = b"# keep me\na: <script>alert(1)</script>\n"
    decoded = decoder.decode(value)
    assert decoded.html is not None
    assert "# keep me" in decoded.html
    assert "<script>" not in decoded.html
    assert decoded.text.encode() == value
