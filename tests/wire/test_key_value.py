"""Compares the hand-written record encodings with the protobuf library's (spec/kv.md X1)."""

from __future__ import annotations

import pytest
from google.protobuf.message import DecodeError
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvserver.proto import kv_pb2
from kvserver.storage.mvcc.revision import (
    bound_after,
    is_tombstone,
    main_of,
    revision_key,
    sub_of,
    tombstone_key,
)
from kvserver.wire import key_value
from kvserver.wire.varint import read_varint, varint

pytestmark = pytest.mark.integration

numbers = st.one_of(
    st.integers(1, 300), st.integers(1, 2**63 - 1), st.sampled_from([2**k for k in range(63)])
)
key_bytes = st.one_of(
    st.binary(min_size=1, max_size=20), st.sampled_from([b"k" * 127, b"k" * 128, b"k" * 20_000])
)
value_bytes = st.one_of(
    st.binary(max_size=20), st.sampled_from([b"v" * 127, b"v" * 128, b"v" * 16384])
)
leases = st.integers(-(2**63), 2**63 - 1)
kvs = st.builds(
    kv_pb2.KeyValue,
    key=key_bytes,
    create_revision=numbers,
    mod_revision=numbers,
    version=numbers,
    value=value_bytes,
    lease=st.just(0) | leases,
)
ci = settings(deadline=None, max_examples=200)


@ci
@given(kvs)
def test_key_value_record_is_encoded_and_decoded_as_by_the_protobuf_library(
    kv: kv_pb2.KeyValue,
) -> None:
    record = key_value.encode_kv(
        kv.key,
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.value,
        kv.lease,
    )
    assert record == kv.SerializeToString()
    assert key_value.key_of(record) == kv.key
    assert key_value.create_revision_of(record) == kv.create_revision
    assert key_value.decode_kv(record) == kv


@ci
@given(kvs, st.booleans())
def test_record_without_a_value_encodes_to_the_same_bytes_as_with_protobuf(
    kv: kv_pb2.KeyValue, keeps_lease: bool
) -> None:
    stripped = key_value.without_value(kv.SerializeToString(), keeps_lease)
    kv.value = b""
    if not keeps_lease:
        kv.lease = 0
    assert stripped == kv.SerializeToString()


@ci
@given(key_bytes, numbers)
def test_tombstone_and_delete_event_bytes_match_protobuf(key: bytes, main: int) -> None:
    record = key_value.encode_tombstone(key)
    assert record == kv_pb2.KeyValue(key=key).SerializeToString()
    expected = kv_pb2.KeyValue(key=key, mod_revision=main).SerializeToString()
    assert key_value.tombstone_event_kv(record, main) == expected


def test_varints_match_known_encodings() -> None:
    encoded = [varint(number).hex() for number in (0, 1, 127, 128, 300, 2**32, 2**64 - 1)]
    assert encoded == ["00", "01", "7f", "8001", "ac02", "8080808010", "ffffffffffffffffff01"]


@ci
@given(leases)
def test_varint_is_unchanged_after_encoding_and_decoding(number: int) -> None:
    encoded = kv_pb2.KeyValue(lease=number).SerializeToString()
    assert encoded == (b"\x30" + varint(number) if number else b"")
    assert read_varint(varint(number), 0) == (number % 2**64, len(varint(number)))


@ci
@given(numbers, st.integers(0, 2**31), numbers, st.integers(0, 2**31))
def test_revision_keys_round_trip_and_sort_like_their_revisions(
    main: int, sub: int, other_main: int, other_sub: int
) -> None:
    key = revision_key(main, sub)
    assert (main_of(key), sub_of(key), len(key)) == (main, sub, 17)
    assert (key < revision_key(other_main, other_sub)) == ((main, sub) < (other_main, other_sub))
    tombstone = tombstone_key(main, sub)
    assert is_tombstone(tombstone)
    assert not is_tombstone(key)
    assert (main_of(tombstone), sub_of(tombstone)) == (main, sub)


@pytest.mark.parametrize("main", [0, 1, 255, 2**40])
def test_upper_bound_key_separates_the_keys_of_a_revision_from_those_of_the_next_revision(
    main: int,
) -> None:
    bound = bound_after(main)
    assert tombstone_key(main, 2**40) < bound <= revision_key(main + 1, 0)
    assert bound_after(-1) == b""


@given(
    st.builds(
        kv_pb2.KeyValue,
        key=st.just(b"") | key_bytes,
        create_revision=st.just(0) | numbers,
        mod_revision=st.just(0) | numbers,
        version=st.just(0) | numbers,
        value=value_bytes,
        lease=st.just(0) | leases,
    )
)
def test_decoders_match_the_protobuf_library_for_any_combination_of_missing_fields(
    kv: kv_pb2.KeyValue,
) -> None:
    record = kv.SerializeToString()
    assert key_value.key_of(record) == kv.key
    assert key_value.create_revision_of(record) == kv.create_revision
    assert key_value.numbers_of(record) == (kv.create_revision, kv.version, kv.lease)
    kv.value = b""
    assert key_value.without_value(record, True) == kv.SerializeToString()
    kv.lease = 0
    assert key_value.without_value(record, False) == kv.SerializeToString()


odd_fields = st.tuples(
    st.sampled_from([0x0A, 0x10, 0x18, 0x20, 0x2A, 0x30, 0x3A]).map(lambda tag: bytes([tag])),
    st.lists(st.sampled_from([0x80, 0x81, 0xFF]), max_size=11).map(bytes),
    st.sampled_from([b"", b"\0", b"\1", b"\1k", b"\x7f"]),
).map(b"".join)


@given(st.lists(odd_fields, max_size=3).map(b"".join))
@example(b"\x0a\x05key")
@example(b"\x10\x80")
@example(b"\x10" + b"\xff" * 9 + b"\1")
@example(b"\x18" + b"\x80" * 10 + b"\0")
@example(b"\x2a" + b"\x80" * 5 + b"\0")
def test_numbers_of_rejects_the_same_records_as_the_protobuf_library(record: bytes) -> None:
    try:
        kv = key_value.decode_kv(record)
    except DecodeError:
        with pytest.raises(DecodeError):
            key_value.numbers_of(record)
    else:
        assert key_value.numbers_of(record) == (kv.create_revision, kv.version, kv.lease)
