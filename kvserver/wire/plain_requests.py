"""Fast decoders for the most common requests, which are called "plain".

These are puts and gets without options, Kubernetes' single-key transactions, and keep-alives.
Avoiding protobuf objects saves up to a quarter of their CPU time. A decoder may reject any input as
not plain; the caller then uses the protobuf library.

The bytes of a plain put or transaction are copied into the raft log unchanged. So the decoders
accept only the exact encoding that the protobuf library would write."""

from __future__ import annotations

from typing import ClassVar, Final, final

from kvserver.proto import rpc_pb2

KEY_TAG: Final = 0x0A
"""The tag of `key`, which is field 1 of all requests about keys."""
VALUE_TAG: Final = 0x12
LEASE_TAG: Final = 0x18
SERIALIZABLE: Final = b"\x38\x01"
"""The encoding of `serializable = true` in a RangeRequest."""
ID_TAG: Final = 0x08
"""The tag of `ID` in a LeaseKeepAliveRequest."""

COMPARE_TAG: Final = 0x0A
SUCCESS_TAG: Final = 0x12
FAILURE_TAG: Final = 0x1A
MOD_EQUALS: Final = b"\x10\x02\x1a"
"""The bytes that start an encoded `Compare` for "mod revision equals", before the key's length."""
MOD_REVISION_TAG: Final = 0x30
RANGE_OP_TAG: Final = 0x0A
"""The tag of `request_range` in a RequestOp."""
PUT_OP_TAG: Final = 0x12
DELETE_OP_TAG: Final = 0x1A


@final
class PlainPut:
    """A lightweight substitute for a `PutRequest` without options. Its key isn't empty."""

    __slots__ = ("encoded", "key", "lease", "value")
    prev_kv: ClassVar[bool] = False

    def __init__(self, encoded: bytes, key: bytes, value: bytes, lease: int = 0) -> None:
        self.encoded = encoded
        self.key = key
        self.value = value
        self.lease = lease

    def message(self) -> rpc_pb2.PutRequest:
        return rpc_pb2.PutRequest(key=self.key, value=self.value, lease=self.lease)


@final
class PlainTxn:
    """A lightweight substitute for a `TxnRequest` that changes one key conditionally.

    The condition is that the key `compared` has the given `mod_revision`. On success, the
    transaction executes `put`; if `put` is None, it deletes the key `deleted`. On failure, it reads
    the key `otherwise_get`, if that is set."""

    __slots__ = ("compared", "deleted", "encoded", "mod_revision", "otherwise_get", "put")

    def __init__(
        self,
        encoded: bytes,
        compared: bytes,
        mod_revision: int,
        put: PlainPut | None,
        deleted: bytes,
        otherwise_get: bytes,
    ) -> None:
        self.encoded = encoded
        self.compared = compared
        self.mod_revision = mod_revision
        self.put = put
        self.deleted = deleted
        self.otherwise_get = otherwise_get

    def message(self) -> rpc_pb2.TxnRequest:
        compare = rpc_pb2.Compare(
            target=rpc_pb2.Compare.MOD, key=self.compared, mod_revision=self.mod_revision
        )
        request = rpc_pb2.TxnRequest(compare=[compare])
        change = request.success.add()
        if self.put is None:
            change.request_delete_range.key = self.deleted
        else:
            change.request_put.CopyFrom(self.put.message())
        if self.otherwise_get:
            request.failure.add().request_range.key = self.otherwise_get
        return request


def plain_put(body: bytes) -> PlainPut | None:
    """Decode a `PutRequest` with at most a key, a value and a lease. Return None for others."""
    return put_in(body, 0, len(body))


def put_in(body: bytes, first: int, last: int) -> PlainPut | None:
    """Like `plain_put(body[first:last])`, without that copy of the value. `encoded` is empty for a
    put that is only a part of `body`."""
    if last - first < 3 or last > len(body) or body[first] != KEY_TAG:
        return None
    encoded = b"" if first else body
    start, end = extent(body, first + 1)
    if not start < end <= last:
        return None
    key = body[start:end]
    if end == last:
        return PlainPut(encoded, key, b"")
    if end + 3 > last or body[end] != VALUE_TAG:
        return None
    value_start, value_end = extent(body, end + 1)
    if value_start == value_end:
        return None
    lease = 0
    if value_end != last:
        if value_end + 1 >= last or body[value_end] != LEASE_TAG:
            return None
        lease = _exact_varint(body, value_end + 1, last)
        if lease <= 0:
            return None
    return PlainPut(encoded, key, body[value_start:value_end], lease)


def plain_get(body: bytes) -> tuple[bytes, bool]:
    """Return the key of an encoded single-key `RangeRequest`, and whether it is serializable. The
    key is empty if the request has other options or an unusual encoding."""
    size = len(body)
    if size >= 3 and body[0] == KEY_TAG:
        start, end = extent(body, 1)
        if end == size:
            return body[start:], False
        if start < end and body[end:] == SERIALIZABLE:
            return body[start:end], True
    return b"", False


def plain_keep_alive(body: bytes) -> int:
    """Return the lease ID of an encoded `LeaseKeepAliveRequest`, or 0 if the encoding is unusual or
    the ID isn't positive."""
    if len(body) < 2 or body[0] != ID_TAG:
        return 0
    return max(_exact_varint(body, 1, len(body)), 0)


def plain_txn(body: bytes) -> PlainTxn | None:
    """Decode a `TxnRequest` that compares one mod revision and then changes one key. Return None
    for any other transaction."""
    return txn_in(body, 0, len(body))


def txn_in(body: bytes, first: int, last: int) -> PlainTxn | None:
    """Like `put_in`, for a transaction."""
    try:
        return _txn_in(body, first, last)
    except IndexError:  # the request is truncated
        return None


def _txn_in(body: bytes, first: int, last: int) -> PlainTxn | None:
    # The compare: "the mod revision of a key equals a number".
    if body[first] != COMPARE_TAG:
        return None
    start, compare_end = extent(body, first + 1)
    key_start, key_end = extent(body, start + 3)
    if (
        body[start : start + 3] != MOD_EQUALS
        or not key_start < key_end < compare_end - 1
        or body[key_end] != MOD_REVISION_TAG
    ):
        return None
    mod_revision = _exact_varint(body, key_end + 1, compare_end)
    if mod_revision < 0 or body[compare_end] != SUCCESS_TAG:
        return None

    # The success branch: one put or one delete.
    start, success_end = extent(body, compare_end + 1)
    change_start, change_end = extent(body, start + 1)
    if change_end != success_end:
        return None
    put = None
    deleted = b""
    if body[start] == PUT_OP_TAG:
        put = put_in(body, change_start, change_end)
    elif body[start] == DELETE_OP_TAG:
        deleted = _only_key(body[change_start:change_end])
    if put is None and not deleted:
        return None

    # The failure branch: nothing, or one get.
    otherwise_get = b""
    if success_end != last:
        start, failure_end = extent(body, success_end + 1)
        get_start, get_end = extent(body, start + 1)
        if (
            body[success_end] != FAILURE_TAG
            or body[start] != RANGE_OP_TAG
            or not get_end == failure_end == last
        ):
            return None
        otherwise_get = _only_key(body[get_start:last])
        if not otherwise_get:
            return None
    encoded = b"" if first else body
    return PlainTxn(encoded, body[key_start:key_end], mod_revision, put, deleted, otherwise_get)


def _only_key(body: bytes) -> bytes:
    """Return the key of an encoded request, or b"" if the request has other fields."""
    key, is_serializable = plain_get(body)
    return b"" if is_serializable else key


def _exact_varint(body: bytes, position: int, end: int) -> int:
    """Decode the varint that occupies exactly `body[position:end]`. Return -1 if those bytes are
    not one minimally encoded, non-negative varint."""
    # Only negative numbers need ten bytes, and a final zero byte is padding.
    if end - position > 9 or (end - position > 1 and not body[end - 1]):
        return -1
    number = shift = 0
    while position < end - 1:
        if body[position] < 0x80:
            return -1
        number |= (body[position] & 0x7F) << shift
        shift += 7
        position += 1
    if body[position] >= 0x80:
        return -1
    return number | body[position] << shift


def extent(data: bytes, position: int) -> tuple[int, int]:
    """Return the start and end offsets of a protobuf field's content, given the `position` of its
    length. Return (0, 0) if the length is 2 MiB or more, or isn't minimally encoded. `position`
    must not be the last byte of `data`."""
    first = data[position]
    if first < 0x80:
        return position + 1, position + 1 + first
    second = data[position + 1]
    length = (first & 0x7F) | (second & 0x7F) << 7
    if 0 < second < 0x80:
        return position + 2, position + 2 + length
    if second and position + 2 < len(data) and 0 < data[position + 2] < 0x80:
        length |= data[position + 2] << 14
        return position + 3, position + 3 + length
    return 0, 0
