"""JSON to messages and back (spec/wire-api.md §4.1), and cutting a body into objects (§4.3)."""

from __future__ import annotations

import asyncio
import json

import pytest
from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from hypothesis import given
from hypothesis import strategies as st

from kvserver.errors import Code
from kvserver.http.gateway.json_decoder import VALUES_PER_TXN_OP, BadJson, JsonSplitter, decode
from kvserver.http.gateway.json_encoder import MESSAGES_PER_PAUSE, _pieces, encode_in_slices
from kvserver.platform.scheduler import Scheduler
from kvserver.proto import auth_pb2, rpc_pb2

KEY = b"\xfb\xff\x00k"


def encode(message: Message) -> bytes:
    return "".join(_pieces(message)).encode()


def put(**fields: object) -> rpc_pb2.PutRequest:
    message = decode(rpc_pb2.PutRequest, json.dumps(fields).encode())
    assert isinstance(message, rpc_pb2.PutRequest)
    return message


def refused(kind: type, text: str) -> str:
    with pytest.raises(BadJson) as caught:
        decode(kind, text.encode())
    assert caught.value.code is Code.INVALID_ARGUMENT
    return caught.value.message


@pytest.mark.parametrize("text", ["+/8Aaw==", "-_8Aaw==", "+/8Aaw", "-_8Aaw"])
def test_bytes_are_accepted_in_every_base64_variant(text: str) -> None:
    assert put(key=text).key == KEY


@pytest.mark.parametrize("text", ["+_8Aaw==", "+/8Aaw=", "+/8 Aaw==", "a", "Z!9v", "Zm9v=", "é"])
def test_invalid_base64_is_rejected(text: str) -> None:
    assert "base64" in refused(rpc_pb2.PutRequest, json.dumps({"key": text}))


def test_field_names_are_accepted_in_snake_case_and_camel_case() -> None:
    assert put(prev_kv=True) == put(prevKv=True) == rpc_pb2.PutRequest(prev_kv=True)


def test_null_and_unknown_fields_are_ignored() -> None:
    assert put(key=None, lease=None, nope={"x": [1]}) == rpc_pb2.PutRequest()


@pytest.mark.parametrize("value", [7, "7", 7.0])
def test_integers_are_accepted_as_numbers_and_strings(value: object) -> None:
    assert put(lease=value).lease == 7


@pytest.mark.parametrize("value", ["", "7.5", 7.5, True, "0x7", " 7", 2**63, "9" * 25, [7]])
def test_invalid_numbers_are_rejected(value: object) -> None:
    refused(rpc_pb2.PutRequest, json.dumps({"lease": value}))


def test_enums_are_accepted_by_name_and_number() -> None:
    for value in ("DESCEND", 2):
        message = decode(rpc_pb2.RangeRequest, json.dumps({"sortOrder": value}).encode())
        assert message == rpc_pb2.RangeRequest(sort_order=rpc_pb2.RangeRequest.DESCEND)
    for name in ("SIDEWAYS", "2"):  # unknown names are ignored
        message = decode(rpc_pb2.RangeRequest, json.dumps({"sortOrder": name}).encode())
        assert message == rpc_pb2.RangeRequest()


def test_enum_name_with_a_lone_surrogate_is_ignored() -> None:
    assert decode(rpc_pb2.RangeRequest, b'{"sort_order":"\\ud800"}') == rpc_pb2.RangeRequest()


def test_json_that_sets_two_fields_of_one_oneof_is_rejected() -> None:
    item = '{"key": "Zm9v", "create_revision": "0"}'
    compare = decode(rpc_pb2.Compare, item.encode())
    assert isinstance(compare, rpc_pb2.Compare)
    assert compare.WhichOneof("target_union") == "create_revision"
    refused(rpc_pb2.Compare, '{"version": 1, "value": "Zm9v"}')


def test_lists_and_nested_messages_are_decoded() -> None:
    text = '{"success": [{"request_range": {}}, {"requestPut": {"key": "Zm9v"}}], "failure": []}'
    request = decode(rpc_pb2.TxnRequest, text.encode())
    assert isinstance(request, rpc_pb2.TxnRequest)
    assert [op.WhichOneof("request") for op in request.success] == ["request_range", "request_put"]
    for bad in ('{"success": {}}', '{"success": [null]}', '{"success": ["x"]}'):
        refused(rpc_pb2.TxnRequest, bad)


@pytest.mark.parametrize("text", ["", "  \n", "null", "{}", "{} {", "{}garbage"])
def test_text_after_the_first_json_value_is_ignored(text: str) -> None:
    assert decode(rpc_pb2.PutRequest, text.encode()) == rpc_pb2.PutRequest()


@pytest.mark.parametrize(
    "text", ["{", "[]", "7", '"x"', "{'key': 1}", '{"lease": NaN}', "[" * 100_000, "nul"]
)
def test_body_that_is_not_a_json_object_is_rejected(text: str) -> None:
    refused(rpc_pb2.PutRequest, text)


def test_invalid_unicode_is_rejected() -> None:
    with pytest.raises(BadJson):
        decode(rpc_pb2.PutRequest, b'{"key": "\xff"}')
    refused(rpc_pb2.AuthUserAddRequest, r'{"name": "\ud800"}')


def test_too_deeply_nested_json_is_rejected() -> None:
    deep = '{"success":[{"request_txn":' * 2000 + "{}" + "}]}" * 2000
    refused(rpc_pb2.TxnRequest, deep)


def test_json_output_uses_proto_field_names_and_writes_64_bit_integers_as_strings() -> None:
    """Fields have their proto names; 64-bit numbers are strings; defaults are omitted."""
    grant = rpc_pb2.LeaseGrantResponse(
        header=rpc_pb2.ResponseHeader(cluster_id=2**64 - 1, revision=3), ID=-7, TTL=60
    )
    assert json.loads(encode(grant)) == {
        "header": {"cluster_id": str(2**64 - 1), "revision": "3"},
        "ID": "-7",
        "TTL": "60",
    }
    assert json.loads(encode(rpc_pb2.HashResponse(hash=2**32 - 1))) == {"hash": 2**32 - 1}
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, key=KEY)
    assert encode(permission) == b'{"permType":"READWRITE","key":"+/8Aaw=="}'
    assert encode(rpc_pb2.PutResponse()) == b"{}"


@pytest.mark.integration
@given(st.binary(), st.integers(-(2**63), 2**63 - 1), st.booleans())
def test_messages_are_unchanged_after_encoding_to_json_and_decoding(
    key: bytes, lease: int, prev_kv: bool
) -> None:
    request = rpc_pb2.PutRequest(key=key, lease=lease, prev_kv=prev_kv)
    assert decode(rpc_pb2.PutRequest, encode(request)) == request


def messages(descriptor: Descriptor, depth: int) -> st.SearchStrategy[Message]:
    """Generate messages of one type with arbitrary field values."""
    fields = {}
    for field in descriptor.fields:
        value: st.SearchStrategy[object]
        if field.message_type is not None:
            if not depth:
                continue
            value = messages(field.message_type, depth - 1)
        elif field.enum_type is not None:
            value = st.sampled_from(list(field.enum_type.values_by_number)) | st.just(99)
        else:
            value = SCALARS[field.type]
        fields[field.name] = st.lists(value, max_size=2) if field.is_repeated else value
    kind = GetMessageClass(descriptor)
    return st.fixed_dictionaries({}, optional=fields).map(lambda found: kind(**found))


SCALARS = {
    FieldDescriptor.TYPE_BYTES: st.binary(max_size=5),
    FieldDescriptor.TYPE_STRING: st.text(max_size=5),
    FieldDescriptor.TYPE_BOOL: st.booleans(),
    FieldDescriptor.TYPE_INT64: st.integers(-(2**63), 2**63 - 1),
    FieldDescriptor.TYPE_UINT64: st.integers(0, 2**64 - 1),
    FieldDescriptor.TYPE_INT32: st.integers(-(2**31), 2**31 - 1),
    FieldDescriptor.TYPE_UINT32: st.integers(0, 2**32 - 1),
}


@pytest.mark.integration
@pytest.mark.parametrize(
    "kind",
    [
        rpc_pb2.TxnResponse,
        rpc_pb2.WatchResponse,
        rpc_pb2.AuthRoleGetResponse,
        rpc_pb2.AlarmResponse,
        rpc_pb2.StatusResponse,
        rpc_pb2.LeaseTimeToLiveResponse,
    ],
)
@given(data=st.data())
def test_json_output_equals_that_of_the_protobuf_library(
    kind: type[Message], data: st.DataObject
) -> None:
    message = data.draw(messages(kind.DESCRIPTOR, 3))
    library = json_format.MessageToDict(message, preserving_proto_field_name=True)
    assert json.loads(encode(message)) == library


@pytest.mark.integration
@given(data=st.data())
def test_json_of_the_protobuf_library_is_decoded_to_the_original_request(
    data: st.DataObject,
) -> None:
    kind = data.draw(st.sampled_from([rpc_pb2.TxnRequest, rpc_pb2.WatchRequest]))
    message = data.draw(messages(kind.DESCRIPTOR, 2))
    text = json_format.MessageToJson(message, preserving_proto_field_name=data.draw(st.booleans()))
    assert decode(kind, text.encode()) == message


async def test_large_response_is_written_in_parts() -> None:
    """Encoding pauses, so that it doesn't block the event loop."""
    response = rpc_pb2.RangeResponse(kvs=[{"key": b"k", "version": 1}] * MESSAGES_PER_PAUSE * 3)
    turns = 0

    def turn() -> None:
        nonlocal turns
        turns += 1
        asyncio.get_running_loop().call_soon(turn)

    turn()
    queue = Scheduler(asyncio.get_running_loop(), lambda: 0.0).requests
    assert await encode_in_slices(response, queue) == encode(response)
    assert turns >= 3


# -- consecutive objects

values = st.recursive(
    st.text() | st.integers() | st.booleans() | st.none(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)
objects = st.lists(st.dictionaries(st.text(), values, max_size=3), max_size=4)


@pytest.mark.integration
@given(objects, st.sampled_from(["", " ", "\n\t"]), st.lists(st.integers(0, 200)), st.booleans())
def test_json_objects_split_at_any_position_are_reassembled(
    expected: list[object], separator: str, cuts: list[int], ascii_only: bool
) -> None:
    body = separator.join(json.dumps(item, ensure_ascii=ascii_only) for item in expected).encode(
        "utf-8", "surrogatepass"
    )
    positions = sorted(cut for cut in cuts if cut < len(body))
    splitter = JsonSplitter(10_000)
    found = []
    for start, end in zip([0, *positions], [*positions, len(body)], strict=True):
        found += splitter.feed(body[start:end])
    splitter.end()
    assert [json.loads(item.decode("utf-8", "surrogatepass")) for item in found] == expected


def test_incomplete_json_object_is_rejected() -> None:
    splitter = JsonSplitter(100)
    assert splitter.feed(b'{"a": "}') == []
    with pytest.raises(BadJson):
        splitter.end()


def test_too_long_json_object_is_rejected() -> None:
    splitter = JsonSplitter(100)
    with pytest.raises(BadJson):
        splitter.feed(b'{"a": "' + b"x" * 100)


def test_json_size_limit_applies_to_each_object_of_a_stream_separately() -> None:
    assert len(JsonSplitter(10).feed(b'{"abcdefghijk": 1}' * 50)) == 50


def test_json_with_too_many_values_is_rejected() -> None:
    text = '{"compare":[' + "{}," * VALUES_PER_TXN_OP * 128 + "{}]}"
    assert "values" in refused(rpc_pb2.TxnRequest, text)
    assert "values" in refused(rpc_pb2.TxnRequest, "[" * (VALUES_PER_TXN_OP * 128 + 1))


@pytest.mark.parametrize(
    "text", ["A", "A===", "====", "AA=A", "AA=", "AAA=A", "+-AA", "A A=", "AA==AA==", "\u00e4AAA"]
)
def test_text_that_is_not_base64_is_rejected(text: str) -> None:
    assert "not valid base64" in refused(rpc_pb2.PutRequest, json.dumps({"key": text}))


@pytest.mark.integration
def test_limit_on_json_values_follows_the_limit_on_operations() -> None:
    put = '{"request_put":{"key":"YQ==","value":"YQ==","lease":1}}'
    body = ('{"success":[' + ",".join([put] * 30_000) + "]}").encode()
    with pytest.raises(BadJson, match="raise --max-txn-ops"):
        decode(rpc_pb2.TxnRequest, body)
    assert len(decode(rpc_pb2.TxnRequest, body, txn_ops_max=30_000).success) == 30_000
