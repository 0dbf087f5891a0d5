"""Encoding and decoding of commands, compared with real etcd entries (spec/raft-wire.md §3, §5)."""

from contextlib import suppress

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from kvserver.apply.command import Kind, decode_command, encode_command
from kvserver.auth.identity import NOBODY, Identity
from kvserver.errors import FatalError
from kvserver.proto import internal_pb2, legacy_pb2, rpc_pb2
from kvserver.proto.membership_pb2 import ClusterVersionSetRequest
from kvserver.wire.internal_request import RequestHeaderEncoder
from kvserver.wire.plain_requests import PlainPut, PlainTxn
from kvserver.wire.varint import varint

PUT_ID = 0x8973A207AA4CC104
LIVE = [
    ("220a0a03666f6f1203626172a2060b088482b3d2fac0e8b98901", Kind.PUT),
    ("420c083c108682b3d2fac0e8b909a2060b088782b3d2fac0e8b98901", Kind.LEASE_GRANT),
    ("4a0a088682b3d2fac0e8b909a2060b088882b3d2fac0e8b98901", Kind.LEASE_REVOKE),
    (
        "32180a0c10031a03666f6f3a03626172120812060a0161120162a2060b088982b3d2fac0e8b98901",
        Kind.TXN,
    ),
    ("2a030a0161a2060a0889eab2d2fac0e8e54f", Kind.DELETE_RANGE),
    ("3a020803a2060b088a82b3d2fac0e8b98901", Kind.COMPACTION),
    ("5200a2060b088b82b3d2fac0e8b98901", Kind.ALARM),
    ("a2060a0882d4a5affcc0e8e54fa251070a05332e362e30", Kind.CLUSTER_VERSION_SET),
    ("a2060b088d82b3d2fac0e8b98901824b040a027231", Kind.AUTH_ROLE_ADD),
    ("a2060b089282b3d2fac0e8b98901c23e00", Kind.AUTH_ENABLE),
    (
        "a2060a088beab2d2fac0e8e54fa23f160a0275311a104c63744e424350476a77486859626f53",
        Kind.AUTHENTICATE,
    ),
]


@pytest.mark.parametrize(("data", "kind"), LIVE)
def test_entries_captured_from_etcd_are_decoded(data: str, kind: Kind) -> None:
    found = decode_command(bytes.fromhex(data), 7)[0]
    assert found is kind


def test_put_is_encoded_like_an_entry_of_etcd() -> None:
    request = rpc_pb2.PutRequest(key=b"foo", value=b"bar")
    data = encode_command(Kind.PUT, request, RequestHeaderEncoder().encode(PUT_ID))
    assert data.hex() == LIVE[0][0]


def test_raft_entry_header_contains_the_user_name() -> None:
    """The entry is a put of k=v by user u1 at auth revision 7 (spec/raft-wire.md §3)."""
    live = "22060a016b120176a20610088ceab2d2fac0e8e54f120275311807"
    request = rpc_pb2.PutRequest(key=b"k", value=b"v")
    _, _, identity = decode_command(bytes.fromhex(live), 3)
    assert identity == Identity("u1", 7)
    request_id = internal_pb2.InternalRaftRequest.FromString(bytes.fromhex(live)).header.ID
    header = RequestHeaderEncoder().encode(request_id, *identity)
    assert encode_command(Kind.PUT, request, header).hex() == live


def test_entry_header_can_have_a_long_user_name_or_none() -> None:
    encoder = RequestHeaderEncoder()
    long = Identity("n" * 300, 2**64 - 1)
    for identity in (long, long, NOBODY):
        data = encode_command(Kind.PUT, rpc_pb2.PutRequest(), encoder.encode(PUT_ID, *identity))
        assert decode_command(data, 1)[2] == identity
        assert internal_pb2.InternalRaftRequest.FromString(data).header.ID == PUT_ID


def test_request_field_numbered_above_the_header_field_is_encoded_after_the_header() -> None:
    body = bytes.fromhex("0a05332e362e30")
    header = RequestHeaderEncoder().encode(0x4FCBA207F5E96A02)
    data = encode_command(Kind.CLUSTER_VERSION_SET, ClusterVersionSetRequest(ver="3.6.0"), header)
    assert data.startswith(bytes.fromhex("a206")) and data.endswith(body)
    assert decode_command(data, 1)[0] is Kind.CLUSTER_VERSION_SET


@pytest.mark.integration
@given(st.integers(2**14, 2**64 - 1), st.binary(max_size=20_000), st.integers(0, 1))
def test_command_with_any_id_and_body_round_trips(
    request_id: int, value: bytes, lease: int
) -> None:
    request = rpc_pb2.PutRequest(key=b"k", value=value, lease=lease)
    header = RequestHeaderEncoder().encode(request_id)
    data = encode_command(Kind.PUT, request, header)
    kind, decoded, identity = decode_command(data, 1)
    if isinstance(decoded, PlainPut):
        decoded = decoded.message()
    assert (kind, decoded, identity) == (Kind.PUT, request, NOBODY)
    parsed = internal_pb2.InternalRaftRequest.FromString(data)
    assert parsed.SerializeToString(deterministic=True) == data


request_ids = st.integers(PUT_ID, PUT_ID + 2**15) | st.integers(2**14, 2**64 - 1)
names = st.sampled_from(["", "u", "é", "n" * 110, "n" * 130])
auth_revisions = st.integers(1, 2**64 - 1)


@pytest.mark.integration
@given(st.lists(st.tuples(request_ids, names, auth_revisions), min_size=2, max_size=5))
def test_reused_header_encoder_writes_the_same_bytes_as_protobuf(
    headers: list[tuple[int, str, int]],
) -> None:
    encoder = RequestHeaderEncoder()
    for request_id, name, revision in headers:
        expected = internal_pb2.InternalRaftRequest(
            header={"ID": request_id, "username": name, "auth_revision": revision if name else 0}
        )
        assert encoder.encode(request_id, name, revision) == expected.SerializeToString()


@pytest.mark.integration
@given(
    request_ids,
    names,
    auth_revisions,
    st.sampled_from([0, 1, 120, 16_360, 16_384, 65_510]),
    st.booleans(),
)
def test_txn_entry_is_decoded_to_the_same_request_and_user_as_by_the_protobuf_library(
    request_id: int, name: str, revision: int, value_bytes: int, prev_kv: bool
) -> None:
    txn = rpc_pb2.TxnRequest(
        compare=[{"target": "MOD", "key": b"k", "mod_revision": 5}],
        success=[{"request_put": {"key": b"k", "value": bytes(value_bytes), "prev_kv": prev_kv}}],
    )
    header = {"ID": request_id, "username": name, "auth_revision": revision}
    data = internal_pb2.InternalRaftRequest(header=header, txn=txn).SerializeToString()
    kind, decoded, identity = decode_command(data, 1)
    if isinstance(decoded, PlainTxn):
        decoded = decoded.message()
    assert (kind, decoded) == (Kind.TXN, txn)
    assert identity == (Identity(name, revision) if name else NOBODY)


def test_v2_member_attribute_requests_are_distinguished_from_v3_requests() -> None:
    # spec/raft-wire.md W7, test case 6.
    data = bytes.fromhex(
        "0884aabaf9f9c0e8b9890112035055541a0a2f302f76657273696f6e2205332e352e30"
        "2800320038004800500058006000680070007800800100"
    )
    kind, request, _ = decode_command(data, 3)
    assert kind is Kind.LEGACY
    assert (request.Method, request.Path, request.Val) == ("PUT", "/0/version", "3.5.0")


def test_unknown_operation_in_an_entry_is_a_fatal_error_naming_its_field_and_raft_index() -> None:
    # spec/raft-wire.md W2, test case 8.
    data = varint(1400 << 3 | 2) + b"\x00" + RequestHeaderEncoder().encode(PUT_ID)
    with pytest.raises(FatalError, match="log entry 42"):
        decode_command(data, 42)


def test_negative_varints_take_ten_bytes() -> None:
    assert varint(-1) == b"\xff" * 9 + b"\x01"


@pytest.mark.integration
@given(st.binary(max_size=40), st.binary(max_size=12))
def test_put_entry_is_decoded_to_the_same_request_as_by_the_protobuf_library(
    body: bytes, header: bytes
) -> None:
    # This includes extra fields, any field order and damaged bytes.
    data = b"\x22%c%b\xa2\x06%c\x08%b" % (len(body), body, len(header) + 1, header)
    try:
        envelope = internal_pb2.InternalRaftRequest.FromString(data)
    except DecodeError:
        with suppress(FatalError):  # etcd's older releases accept more
            decode_command(data, 1)
        return
    kind, decoded, identity = decode_command(data, 1)
    if isinstance(decoded, PlainPut):
        decoded = decoded.message()
    assert (kind, decoded) == (Kind.PUT, envelope.put)
    assert identity.username == envelope.header.username


def test_entry_without_header_and_request_id_is_refused() -> None:
    # As in etcd: no member proposes such an entry.
    with pytest.raises(FatalError, match="entry 42 holds a request without an ID"):
        decode_command(encode_command(Kind.PUT, rpc_pb2.PutRequest(key=b"k"), b""), 42)


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "QGET", "SYNC"])
def test_v2_request_of_any_method_is_not_mistaken_for_a_v3_request(method: str) -> None:
    # spec/raft-wire.md W7
    path = "" if method == "SYNC" else "/0/members"
    request = legacy_pb2.Request(ID=7, Method=method, Path=path, Val="", Time=1)
    kind, decoded, _ = decode_command(request.SerializeToString(), 3)
    assert (kind, decoded) == (Kind.LEGACY, request)


HEADER_PIECES = [b"\x12\x03amy", b"\x12\x01\xff", b"\x12\x00", b"\x18\x07", b"\x08\x05", b"\x12"]


@pytest.mark.integration
@given(st.lists(st.sampled_from(HEADER_PIECES) | st.binary(max_size=3), max_size=4))
def test_user_of_a_put_is_decoded_alike_wherever_the_header_is(pieces: list[bytes]) -> None:
    """Only an entry that begins with its operation is decoded without the protobuf library."""
    fields = b"\x08\x01" + b"".join(pieces)
    header, put = b"\xa2\x06" + varint(len(fields)) + fields, b"\x22\x03\x0a\x01k"

    def user(data: bytes) -> Identity | None:
        with suppress(FatalError):
            return decode_command(data, 1)[2]
        return None

    assert user(put + header) == user(header + put)
