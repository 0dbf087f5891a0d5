"""Encoders of responses, log entries and raft messages, compared with the protobuf library."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import SourceCodeInfo
from hypothesis import given
from hypothesis import strategies as st

from kvserver.proto import internal_pb2, kv_pb2, legacy_pb2, raft_pb2, rpc_pb2
from kvserver.wire import fields, internal_request, raftpb, responses, watch_response

pytestmark = pytest.mark.integration

numbers = st.integers(0, 300) | st.integers(16_000, 17_000) | st.integers(0, 2**63 - 1)
positive = numbers.filter(bool)
values = st.binary(max_size=20) | st.sampled_from([b"v" * 127, b"v" * 128, b"v" * 16_384])
kvs = st.builds(kv_pb2.KeyValue, key=st.binary(min_size=1), mod_revision=numbers, value=values)
entries = st.lists(st.tuples(numbers, numbers, st.integers(0, 2), values), max_size=4)


def encoded(message: Any) -> bytes:
    data: bytes = message.SerializeToString()
    return data


def without_zeros(kind: Any, **given_fields: Any) -> Any:
    """Build a proto2 message without its zero fields, which it would otherwise encode."""
    return kind(**{name: value for name, value in given_fields.items() if value})


@given(st.lists(kvs, max_size=4), st.booleans(), numbers)
def test_range_response_bytes_match_protobuf(records: list[Any], more: bool, count: int) -> None:
    expected = rpc_pb2.RangeResponse(kvs=records, more=more, count=count)
    body = b"".join(responses.range_kvs_parts([encoded(kv) for kv in records]))
    body += responses.range_summary(more, count)
    assert body == encoded(expected)
    chunk = rpc_pb2.RangeStreamResponse(range_response=expected)
    assert responses.range_stream_response(body) == encoded(chunk)


@given(kvs)
def test_get_and_put_response_bytes_match_protobuf(kv: Any) -> None:
    assert responses.get_response(encoded(kv)) == encoded(rpc_pb2.RangeResponse(kvs=[kv], count=1))


@given(numbers, st.lists(kvs, max_size=4))
def test_delete_response_bytes_match_protobuf(deleted: int, records: list[Any]) -> None:
    body = responses.delete_response(deleted) + responses.prev_kvs(map(encoded, records))
    assert body == encoded(rpc_pb2.DeleteRangeResponse(deleted=deleted, prev_kvs=records))


@given(positive, kvs)
def test_txn_response_bytes_match_protobuf(revision: int, kv: Any) -> None:
    header = rpc_pb2.ResponseHeader(revision=revision)
    inner = rpc_pb2.TxnResponse(header=rpc_pb2.ResponseHeader(), succeeded=True)
    inner.responses.add(response_range=rpc_pb2.RangeResponse(header=header, kvs=[kv], count=1))
    inner.responses.add(response_put=rpc_pb2.PutResponse(header=header))
    inner.responses.add(response_delete_range=rpc_pb2.DeleteRangeResponse(header=header))
    body = (
        responses.TXN_SUCCEEDED
        + responses.op_response(responses.RANGE_OP, revision, responses.get_response(encoded(kv)))
        + responses.op_response(responses.PUT_OP, revision, b"")
        + responses.op_response(responses.DELETE_OP, revision, b"")
    )
    outer = rpc_pb2.TxnResponse(responses=[rpc_pb2.ResponseOp(response_txn=inner)])
    assert responses.nested_txn_prefix(len(body)) + body == encoded(outer)


@given(positive, positive)
def test_keep_alive_response_bytes_match_protobuf(lease_id: int, ttl: int) -> None:
    expected = rpc_pb2.LeaseKeepAliveResponse(header=rpc_pb2.ResponseHeader(revision=7))
    header, request = encoded(expected), encoded(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id))
    expected.ID, expected.TTL = lease_id, ttl
    assert responses.keep_alive_response(header, request, ttl) == encoded(expected)


@given(st.lists(st.text()))
def test_user_list_response_bytes_match_protobuf(names: list[str]) -> None:
    assert responses.names_response(names) == encoded(rpc_pb2.AuthUserListResponse(users=names))


@given(st.integers(-(2**63), 2**63 - 1), st.booleans(), kvs, st.none() | kvs)
def test_watch_response_bytes_match_protobuf(
    watch_id: int, is_delete: bool, kv: Any, prev_kv: Any
) -> None:
    kind = kv_pb2.Event.DELETE if is_delete else kv_pb2.Event.PUT
    event = kv_pb2.Event(type=kind, kv=kv, prev_kv=prev_kv)
    previous = None if prev_kv is None else encoded(prev_kv)
    entry = watch_response.event_entry(is_delete, encoded(kv), previous)
    pieces = watch_response.fragments(watch_response.watch_id_field(watch_id), [entry, entry], 1)
    assert [b"".join(parts) for parts in pieces] == [
        encoded(rpc_pb2.WatchResponse(watch_id=watch_id, fragment=is_fragment, events=[event]))
        for is_fragment in (True, False)
    ]


@given(st.integers(2**14, 2**64 - 1), st.text(), positive, values)
def test_internal_raft_request_bytes_match_protobuf(
    request_id: int, username: str, auth_revision: int, value: bytes
) -> None:
    header = internal_request.RequestHeaderEncoder().encode(request_id, username, auth_revision)
    expected = internal_pb2.RequestHeader(
        ID=request_id, username=username, auth_revision=auth_revision if username else 0
    )
    put, role = rpc_pb2.PutRequest(key=b"k", value=value), rpc_pb2.AuthRoleAddRequest(name="r")
    data = internal_request.encode_internal_request(1200, encoded(role), header)
    assert data == encoded(internal_pb2.InternalRaftRequest(header=expected, auth_role_add=role))
    assert internal_request.plain_operation(data) == (0, 0, 0, b"")
    assert internal_request.request_id_of(data) == request_id
    data = internal_request.encode_internal_request(4, encoded(put), header)
    assert data == encoded(internal_pb2.InternalRaftRequest(header=expected, put=put))
    assert internal_request.request_id_of(data) == request_id
    is_plain = expected.ByteSize() < 128 and put.ByteSize() < 2**21
    expected.ClearField("ID")
    parts = (4, encoded(put), encoded(expected)) if is_plain else (0, b"", b"")
    number, start, end, user = internal_request.plain_operation(data)
    assert (number, data[start:end], user) == parts


@given(st.binary(max_size=40), st.integers(1, 2**64 - 1))
def test_request_id_is_read_from_a_legacy_request_and_any_data_is_accepted(data, request_id):
    assert internal_request.request_id_of(data) >= 0
    legacy = legacy_pb2.Request(ID=request_id, Method="PUT")
    assert internal_request.request_id_of(encoded(legacy)) == request_id


@given(numbers, numbers, numbers)
def test_hard_state_bytes_match_protobuf_including_zeros(term: int, vote: int, commit: int) -> None:
    expected = raft_pb2.HardState(term=term, vote=vote, commit=commit)
    assert raftpb.encode_hard_state(term, vote, commit) == encoded(expected)


@given(st.integers(0, 23), st.tuples(*[numbers] * 6), entries)
def test_raft_message_bytes_match_protobuf(kind: int, values: Any, items: list[Any]) -> None:
    to, from_, term, log_term, index, commit = values
    expected = without_zeros(
        raft_pb2.Message,
        **{"type": kind, "to": to, "from": from_, "term": term},
        logTerm=log_term,
        index=index,
        entries=[
            without_zeros(raft_pb2.Entry, Index=index, Term=term, Type=kind, Data=data)
            for index, term, kind, data in items
        ],
        commit=commit,
    )
    head, bodies = raftpb.message_head(kind, to, from_, term), raftpb.encode_entries(items)
    assert raftpb.encode_message(head, log_term, index, bodies, commit) == encoded(expected)
    assert [raftpb.entry_type_of(body) for body in bodies] == [item[2] for item in items]


@given(st.lists(st.integers(0, 2**31 - 1), min_size=1))
def test_reader_decodes_a_packed_protobuf_field(path: list[int]) -> None:
    data = encoded(SourceCodeInfo.Location(path=path))
    start, end = fields.field_extent(data, 0)
    assert end == len(data)
    assert fields.parse_packed(data[start:end]) == path
    assert fields.write_field(1, fields.BYTES, data[start:end]) == data
