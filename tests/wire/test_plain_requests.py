"""Plain requests are read as protobuf reads them, and nothing else is taken for one."""

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvserver.proto import rpc_pb2
from kvserver.wire.plain_requests import (
    PlainPut,
    plain_get,
    plain_keep_alive,
    plain_put,
    plain_txn,
    put_in,
    txn_in,
)

pytestmark = pytest.mark.integration

KEYS = st.binary(min_size=1, max_size=300)
LEASES = st.one_of(st.just(0), st.integers(1, 2**63 - 1))
SIZES = (1, 127, 128, 16_383, 16_384, 65_535)


@given(KEYS, st.binary(min_size=1, max_size=300), LEASES)
def test_put_without_options_takes_the_fast_path(key: bytes, value: bytes, lease: int) -> None:
    request = rpc_pb2.PutRequest(key=key, value=value, lease=lease)
    put = plain_put(request.SerializeToString())
    assert put is not None
    assert (put.key, put.value, put.lease) == (key, value, lease)
    assert put.message() == request


def test_fast_path_decodes_a_put_of_any_size() -> None:
    for key_size in SIZES:
        for value_size in (0, *SIZES, 1_500_000, 2**21):
            request = rpc_pb2.PutRequest(key=b"k" * key_size, value=b"v" * value_size)
            put = plain_put(request.SerializeToString())
            assert (put is None) == (value_size == 2**21), "left to protobuf"
            assert put is None or put.message() == request


def test_put_with_an_option_or_without_a_key_skips_the_fast_path() -> None:
    for request in (
        rpc_pb2.PutRequest(key=b"k", value=b"v", lease=-1),
        rpc_pb2.PutRequest(key=b"k", value=b"v", lease=1, prev_kv=True),
        rpc_pb2.PutRequest(key=b"k", prev_kv=True),
        rpc_pb2.PutRequest(key=b"k", ignore_value=True),
        rpc_pb2.PutRequest(key=b"k", value=b"v", ignore_lease=True),
        rpc_pb2.PutRequest(value=b"value"),
        rpc_pb2.PutRequest(),
    ):
        assert plain_put(request.SerializeToString()) is None


@given(KEYS, st.booleans())
def test_get_of_one_key_takes_the_fast_path(key: bytes, serializable: bool) -> None:
    request = rpc_pb2.RangeRequest(key=key, serializable=serializable)
    assert plain_get(request.SerializeToString()) == (key, serializable)


def test_get_with_an_unsupported_option_skips_the_fast_path() -> None:
    for request in (
        rpc_pb2.RangeRequest(key=b"k", range_end=b"8"),
        rpc_pb2.RangeRequest(key=b"k", revision=1),
        rpc_pb2.RangeRequest(key=b"k", keys_only=True),
        rpc_pb2.RangeRequest(key=b"k", serializable=True, count_only=True),
        rpc_pb2.RangeRequest(serializable=True),
        rpc_pb2.RangeRequest(),
    ):
        assert plain_get(request.SerializeToString())[0] == b""


@given(st.one_of(st.binary(max_size=12), st.binary(max_size=12).map(lambda rest: b"\x0a" + rest)))
@example(b"\x0a\x80\x00")
@example(b"\x0a\x81\x00k")
@example(b"\x0a\x01k\x12\x00\x18\x01")
@example(b"\x0a\x01k\x12\x01v\x18\x81\x00")
@example(b"\x0a\x01k\x12\x80")
@example(b"\x0a\x01k\x0a\x01l")
def test_fast_path_never_misreads_arbitrary_bytes_as_a_request(body: bytes) -> None:
    put = plain_put(body)
    assert put is None or put.encoded == body == put.message().SerializeToString()
    inside = put_in(b"\x0a\x01" + body + b"\x12\x01v", 2, 2 + len(body))
    assert (inside and inside.message()) == (put and put.message())
    key, serializable = plain_get(body)
    if key:
        request = rpc_pb2.RangeRequest.FromString(body)
        assert request == rpc_pb2.RangeRequest(key=key, serializable=serializable)


def test_put_decoded_by_the_fast_path_has_no_lease_and_no_prev_kv() -> None:
    put = PlainPut(b"", b"k", b"v")
    assert (put.lease, put.prev_kv) == (0, False)


def txn(
    mod_revision: int, *, key: bytes = b"k", value: bytes = b"v", lease: int = 0, get: bytes = b""
) -> Any:
    """Build a transaction like Kubernetes' create or update, or like its delete if there is no
    value."""
    compare = rpc_pb2.Compare(target=rpc_pb2.Compare.MOD, key=key, mod_revision=mod_revision)
    request = rpc_pb2.TxnRequest(compare=[compare])
    if value:
        put = rpc_pb2.PutRequest(key=key, value=value, lease=lease)
        request.success.add().request_put.CopyFrom(put)
    else:
        request.success.add().request_delete_range.key = key
    if get:
        request.failure.add().request_range.key = get
    return request


@given(st.integers(0, 2**63 - 1), KEYS, st.binary(max_size=300), LEASES, st.binary(max_size=300))
def test_compare_and_swap_transaction_takes_the_fast_path(
    mod: int, key: bytes, value: bytes, lease: int, get: bytes
) -> None:
    request = txn(mod, key=key, value=value, lease=lease, get=get)
    plain = plain_txn(request.SerializeToString())
    assert plain is not None
    assert plain.message() == request
    assert (plain.compared, plain.mod_revision, plain.otherwise_get) == (key, mod, get)


def test_fast_path_decodes_a_compare_and_swap_transaction_of_any_size() -> None:
    for key_size in SIZES:
        for value_size in (0, *SIZES, 1_500_000, 2**21):
            request = txn(5, key=b"k" * key_size, value=b"v" * value_size, get=b"k" * key_size)
            plain = plain_txn(request.SerializeToString())
            assert plain is None or plain.message() == request
            assert plain is not None or value_size == 2**21, "left to protobuf"


def variants() -> Iterator[rpc_pb2.TxnRequest]:
    """Transactions that differ from a plain one in one place."""
    yield rpc_pb2.TxnRequest()
    for field in ("compare", "success", "failure"):
        request = txn(1, get=b"k")
        getattr(request, field).add().CopyFrom(getattr(request, field)[0])
        yield request
    request = txn(1)
    request.ClearField("success")
    yield request
    for name, value in (
        ("result", rpc_pb2.Compare.GREATER),
        ("target", rpc_pb2.Compare.CREATE),
        ("target", rpc_pb2.Compare.VERSION),
        ("key", b""),
        ("range_end", b"z"),
        ("version", 1),
    ):
        request = txn(1)
        setattr(request.compare[0], name, value)
        yield request
    request = txn(1)
    request.compare[0].ClearField("mod_revision")
    yield request
    for name, value in (("lease", -1), ("prev_kv", True), ("ignore_value", True), ("key", b"")):
        request = txn(1)
        setattr(request.success[0].request_put, name, value)
        yield request
    for name, value in (("limit", 1), ("serializable", True), ("range_end", b"z"), ("key", b"")):
        request = txn(1, get=b"k")
        setattr(request.failure[0].request_range, name, value)
        yield request
    request = txn(1, get=b"k")
    request.failure[0].request_put.key = b"k"
    yield request
    for name, value in (("prev_kv", True), ("range_end", b"z"), ("key", b"")):
        request = txn(1, value=b"")
        setattr(request.success[0].request_delete_range, name, value)
        yield request


def test_transactions_other_than_compare_and_swap_skip_the_fast_path() -> None:
    for request in variants():
        assert plain_txn(request.SerializeToString()) is None, request


@given(st.data())
def test_fast_path_never_misreads_a_damaged_transaction(data: st.DataObject) -> None:
    """One byte of a plain transaction is changed, removed or added."""
    value, lease = data.draw(st.sampled_from(((b"", 0), (b"v", 0), (b"v", 5), (b"v", 500))))
    mod_revision = data.draw(st.sampled_from((0, 5, 300)))
    body = txn(mod_revision, value=value, lease=lease, get=b"other").SerializeToString()
    at = data.draw(st.integers(0, len(body)))
    end = data.draw(st.integers(at, min(at + 2, len(body))))
    changed = body[:at] + data.draw(st.binary(max_size=2)) + body[end:]
    plain = plain_txn(changed)
    assert plain is None or plain.encoded == changed == plain.message().SerializeToString()
    inside = txn_in(b"\x0a\x01" + changed + body[end:], 2, 2 + len(changed))
    assert (inside and inside.message()) == (plain and plain.message())


def test_fast_path_gives_up_on_an_overlong_varint_without_reading_all_of_it() -> None:
    """Decoding such a number takes quadratic time: minutes for one request of the maximum size."""
    positions = []

    class Observed(bytes):
        def __getitem__(self, position: Any) -> Any:
            positions.append(position)
            return super().__getitem__(position)

    assert plain_put(Observed(b"\x0a\x01k\x12\x01v\x18" + b"\xff" * 1000)) is None
    assert len(positions) < 20


@given(st.integers(-(2**63), 2**63 - 1))
def test_keep_alive_with_a_positive_lease_id_takes_the_fast_path(lease: int) -> None:
    body = rpc_pb2.LeaseKeepAliveRequest(ID=lease).SerializeToString()
    assert plain_keep_alive(body) == max(lease, 0)


@given(st.binary(max_size=12))
@example(b"\x01\x08\x02")
def test_fast_path_decodes_a_keep_alive_like_the_protobuf_library(rest: bytes) -> None:
    if lease := plain_keep_alive(b"\x08" + rest):
        assert lease == rpc_pb2.LeaseKeepAliveRequest.FromString(b"\x08" + rest).ID


def test_length_of_three_bytes_that_is_cut_off_or_not_minimal_is_left_to_protobuf() -> None:
    assert plain_put(b"\x0a\x81\x80") is None
    assert plain_put(b"\x0a\x81\x80\x00k") is None
    assert plain_put(b"\x0a\x81\x00\x01" + bytes(16_385)) is None
