"""Requests and entries are decoded as etcd decodes them (spec/raft-wire.md §3.1)."""

from __future__ import annotations

import mmap
from pathlib import Path

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from kvserver import errors
from kvserver.apply.command import Kind, decode_command, encode_command
from kvserver.apply.quota import txn_cost
from kvserver.apply.redacted import redacted
from kvserver.auth.identity import Identity
from kvserver.auth.required_permissions import WRITE, required_permissions
from kvserver.limits import TXN_DEPTH_MAX
from kvserver.proto import rpc_pb2
from kvserver.tools.kvutl.message_text import message_text
from kvserver.wire.decoding import decode_request, decode_trusted
from kvserver.wire.internal_request import RequestHeaderEncoder
from tests.support.clients.wire import OVERFLOWING, delimited, groups, nested, nested_put

PUT = b"\x0a\x01k\x12\x01v"
HEADER = RequestHeaderEncoder().encode(2**60)
ONLY_BEFORE_3_7 = [
    b"\x7b\x74",  # the end of another group
    b"\x7b\x00\x00\x7c",  # field 0
    b"\xf8\x80\x80\x80\x80\x01\x01",  # a field number of 33 bits
    groups(10_002),
]
"""Unknown fields that etcd 3.4 to 3.6 copy from a request into the log."""
ONLY_ETCD = [
    b"\xf8\x80\x80\x80\x80\x00\x01",  # a padded tag
    b"\x7a\x81\x80\x80\x80\x80\x00x",  # a padded length
    groups(5000),
]
"""Unknown fields that every etcd release accepts, and the protobuf library rejects."""
ACCEPTED = [
    b"\x78\x01",
    b"\x78" + OVERFLOWING,
    b"\x79" + bytes(8) + b"\x7d" + bytes(4),
    groups(100),
]


@pytest.mark.parametrize("unknown", ACCEPTED, ids=len)
def test_unknown_fields_of_a_request_are_not_written_to_the_raft_log(unknown: bytes) -> None:
    request = decode_request(rpc_pb2.PutRequest, unknown + PUT)
    assert encode_command(Kind.PUT, request, HEADER) == delimited(Kind.PUT, PUT) + HEADER


@pytest.mark.parametrize("tag", [b"\x22", b"\xa2\x00"])
def test_unknown_fields_are_removed_from_nested_messages_at_every_depth(tag: bytes) -> None:
    for depth in range(1, TXN_DEPTH_MAX + 1):
        txn = delimited(2, delimited(2, PUT + b"\x78\x01"))
        for _ in range(depth - 1):
            txn = delimited(2, tag + delimited(4, txn)[1:])
        assert decode_request(rpc_pb2.TxnRequest, txn).SerializeToString() == nested_put(depth)


@pytest.mark.parametrize("padding", [b"", delimited(2, b"v" * 1000)], ids=len)
@pytest.mark.parametrize(
    "field", [*ONLY_BEFORE_3_7, *ONLY_ETCD, b"\x7b", b"\x7c", b"\x7a\x05x"], ids=len
)
def test_request_that_the_library_cannot_parse_is_rejected(field: bytes, padding: bytes) -> None:
    with pytest.raises(DecodeError):
        decode_request(rpc_pb2.PutRequest, PUT + padding + field)


def test_value_whose_bytes_look_like_an_overflowing_varint_is_accepted() -> None:
    body = delimited(2, OVERFLOWING) + delimited(1, b"k")
    assert decode_request(rpc_pb2.PutRequest, body).value == OVERFLOWING


def test_request_with_invalid_utf8_is_rejected() -> None:
    with pytest.raises(DecodeError):
        decode_request(rpc_pb2.AuthRoleAddRequest, delimited(1, b"\xff"))


@pytest.mark.parametrize("depth", [TXN_DEPTH_MAX + 1, 50, 51, 3000])
def test_deeply_nested_txn_request_is_rejected(depth: int) -> None:
    with pytest.raises(errors.TooManyOps):
        decode_request(rpc_pb2.TxnRequest, nested_put(depth))


def test_txn_whose_values_look_like_nested_txns_is_decoded_unchanged() -> None:
    body = nested_put(TXN_DEPTH_MAX, value=b'"' * 1000)
    assert decode_request(rpc_pb2.TxnRequest, body).SerializeToString() == body
    with pytest.raises(DecodeError):
        decode_request(rpc_pb2.TxnRequest, body[:-1])


def test_varint_of_more_than_64_bits_is_proposed_without_the_excess() -> None:
    request = decode_request(rpc_pb2.PutRequest, PUT + b"\x18\x81" + OVERFLOWING[1:])
    assert request.SerializeToString() == PUT + b"\x18\x01"


@pytest.mark.integration
@given(st.data())
def test_python_decoder_agrees_with_protobuf(data: st.DataObject) -> None:
    """The inputs have repeated fields, merged messages and changing `oneof`s."""

    def message(depth: int) -> bytes:
        numbers = st.integers(1, 7)
        return b"".join(
            delimited(data.draw(numbers), message(depth - 1))
            if depth and data.draw(st.booleans())
            else bytes([data.draw(numbers) << 3, data.draw(st.integers(0, 5))])
            for _ in range(data.draw(st.integers(0, 3)))
        )

    body = message(4)
    expected = rpc_pb2.TxnRequest.FromString(body)
    expected.DiscardUnknownFields()
    assert decode_trusted(rpc_pb2.TxnRequest, body + groups(101))[0] == expected


@pytest.mark.parametrize("header", [HEADER, RequestHeaderEncoder().encode(2**60, "u", 2)])
@pytest.mark.parametrize("unknown", [*ACCEPTED, *ONLY_ETCD, *ONLY_BEFORE_3_7], ids=len)
def test_entry_with_unknown_fields_is_decoded(unknown: bytes, header: bytes) -> None:
    kind, request, _ = decode_command(delimited(Kind.PUT, PUT + unknown) + header, 1)
    assert (kind, request.key, request.value) == (Kind.PUT, b"k", b"v")


@pytest.mark.parametrize("depth", [49, 50, 128, 3000])
def test_deeply_nested_txn_entry_can_be_decoded_authorized_and_logged(depth: int) -> None:
    kind, txn, _ = decode_command(delimited(Kind.TXN, nested_put(depth)) + HEADER, 1)
    assert (kind, txn.SerializeToString()) == (Kind.TXN, nested_put(depth))
    assert list(required_permissions(txn, lambda _: ())) == [(WRITE, b"k", b"")]
    assert txn_cost(txn) == 258
    assert redacted(txn).startswith("success:<request_txn:<")
    assert message_text(txn).count("success:<") == depth


def test_decoding_an_entry_preserves_user_and_role_names_that_are_not_utf8() -> None:
    header = delimited(100, b"\x08\x01" + delimited(2, b"\xfe") + b"\x18\x02")
    grant = delimited(Kind.AUTH_USER_GRANT_ROLE, delimited(1, b"u") + delimited(2, b"r\xff"))
    _, request, identity = decode_command(header + grant, 1)
    assert (request.user, request.role, identity) == ("u", "r\udcff", Identity("\udcfe", 2))
    assert redacted(request) == ""


def test_user_name_that_is_not_utf8_is_never_proposed() -> None:
    with pytest.raises(errors.PermissionDenied):
        RequestHeaderEncoder().encode(2**60, "\udcfe", 2)


def test_decoder_for_trusted_input_still_rejects_a_truncated_message() -> None:
    with pytest.raises(DecodeError):
        decode_trusted(rpc_pb2.TxnRequest, nested(b"\x12\x05", 80))


@pytest.mark.integration
def test_decoded_request_does_not_keep_the_memory_of_replaced_fields() -> None:
    def resident_bytes() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

    put = delimited(2, PUT)
    body = delimited(2, delimited(4, b"\x0a\x00" * 32_000) + put)
    before = resident_bytes()
    kept = [decode_request(rpc_pb2.TxnRequest, body) for _ in range(100)]
    assert resident_bytes() - before < 30_000_000
    assert kept[0].SerializeToString() == delimited(2, put)
