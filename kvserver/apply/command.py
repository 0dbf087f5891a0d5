"""Encodes and decodes *commands*: the data of normal raft entries (spec/raft-wire.md §3). A command
is one request, with a header that has its ID and its user.

Protobuf parsers disagree about unusual encodings, but all members must decode an entry alike. So a
client's request is encoded again for the log. Only a `PlainPut` or `PlainTxn` is copied unchanged,
because its encoding is known to be the standard one.

A *legacy* request has the format of etcd's v2 API, which etcd 3.5 and older write to the log."""

from __future__ import annotations

from enum import IntEnum
from functools import lru_cache
from types import SimpleNamespace
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvserver.auth.identity import NOBODY, Identity
from kvserver.errors import DamagedData, FatalError
from kvserver.proto import internal_pb2, legacy_pb2, rpc_pb2
from kvserver.wire.decoding import decode_trusted
from kvserver.wire.internal_request import (
    decode_internal_request,
    encode_internal_request,
    plain_operation,
)
from kvserver.wire.plain_requests import PlainPut, PlainTxn, put_in, txn_in


class Kind(IntEnum):
    """The operations in raft entries, by their field number in `InternalRaftRequest`."""

    LEGACY = 2
    RANGE = 3
    PUT = 4
    DELETE_RANGE = 5
    TXN = 6
    COMPACTION = 7
    LEASE_GRANT = 8
    LEASE_REVOKE = 9
    ALARM = 10
    LEASE_CHECKPOINT = 11
    AUTH_ENABLE = 1000
    AUTH_DISABLE = 1011
    AUTHENTICATE = 1012
    AUTH_STATUS = 1013
    AUTH_USER_ADD = 1100
    AUTH_USER_DELETE = 1101
    AUTH_USER_GET = 1102
    AUTH_USER_CHANGE_PASSWORD = 1103
    AUTH_USER_GRANT_ROLE = 1104
    AUTH_USER_REVOKE_ROLE = 1105
    AUTH_USER_LIST = 1106
    AUTH_ROLE_LIST = 1107
    AUTH_ROLE_ADD = 1200
    AUTH_ROLE_DELETE = 1201
    AUTH_ROLE_GET = 1202
    AUTH_ROLE_GRANT_PERMISSION = 1203
    AUTH_ROLE_REVOKE_PERMISSION = 1204
    CLUSTER_VERSION_SET = 1300
    CLUSTER_MEMBER_ATTR_SET = 1301
    DOWNGRADE_INFO_SET = 1302
    DOWNGRADE_VERSION_TEST = 9900
    RAISE_REVISION = 30000


OPERATIONS: Final = {kind: "".join(map(str.capitalize, kind.name.split("_"))) for kind in Kind}
"""The operation names that etcd uses in its metrics."""
_PUT: Final = int(Kind.PUT)
_TXN: Final = int(Kind.TXN)
_USERNAME: Final = "etcdserverpb.RequestHeader.username"


def encode_command(kind: Kind, request: Any, header: bytes) -> bytes:
    """Encode an operation and its request header as the data of a raft entry. A client's `request`
    must be a result of `decode_request`, a `PlainPut` or a `PlainTxn`."""
    body: bytes
    if isinstance(request, PlainPut) or isinstance(request, PlainTxn):  # noqa: SIM101 (compiled)
        body = request.encoded
    else:
        body = request.SerializeToString()
    return encode_internal_request(kind, body, header)


def decode_command(data: bytes, index: int) -> tuple[Kind, Any, Identity]:
    """Decode an entry's data into its kind, its request and the proposer's identity.

    Raises `FatalError` if the entry is damaged or its operation is unknown. Skipping the entry
    would let this member's state differ from the others' (spec/raft-wire.md W2)."""
    try:
        number, start, end, user = plain_operation(data)  # hot path on followers and at a restart
        if number == _PUT:
            put = put_in(data, start, end) or decode_trusted(rpc_pb2.PutRequest, data[start:end])[0]
            return Kind.PUT, put, _identity(user) if user else NOBODY
        if number == _TXN:
            txn = txn_in(data, start, end) or decode_trusted(rpc_pb2.TxnRequest, data[start:end])[0]
            return Kind.TXN, txn, _identity(user) if user else NOBODY
        envelope, invalid_strings = decode_internal_request(data)
    except DecodeError:
        return Kind.LEGACY, _decode_legacy(data, index), NOBODY
    if envelope.HasField("v2"):
        return Kind.LEGACY, _validate_legacy(envelope.v2, index), NOBODY
    if not envelope.ID and not envelope.HasField("header"):
        raise DamagedData(
            f"log entry {index} holds a request without an ID, which no member proposes; the "
            "log is damaged"
        )
    identity = _identity_in(envelope.header, invalid_strings)
    for field, value in envelope.ListFields():
        if field.name in ("ID", "header"):
            continue
        if invalid_strings and Kind.AUTH_ENABLE <= field.number < Kind.CLUSTER_VERSION_SET:
            value = _with_invalid_strings(value, invalid_strings)
        try:
            return Kind(field.number), value, identity
        except ValueError:
            raise FatalError(
                f"log entry {index} holds operation {field.number} ({field.name}), which this "
                "release cannot apply; start a Keydeck release that supports this operation"
            ) from None
    raise FatalError(
        f"log entry {index} holds no operation known to this release; "
        "start a Keydeck release that supports this entry"
    )


@lru_cache(1024)
def _identity(fields: bytes) -> Identity:
    """Return the user in the encoded fields of a `RequestHeader`. Raises `DecodeError`."""
    return _identity_in(*decode_trusted(internal_pb2.RequestHeader, fields))


def _identity_in(header: internal_pb2.RequestHeader, invalid_strings: dict[str, str]) -> Identity:
    username = invalid_strings.get(_USERNAME, header.username)
    return Identity(username, header.auth_revision) if username else NOBODY


def _with_invalid_strings(request: Any, strings: dict[str, str]) -> SimpleNamespace:
    """Return an object with the same fields as a user or role request. It is used when a name isn't
    valid UTF-8, which a protobuf message can't hold."""
    fields = {
        field.name: strings.get(field.full_name, getattr(request, field.name))
        for field in request.DESCRIPTOR.fields
    }
    return SimpleNamespace(HasField=request.HasField, **fields)


def _decode_legacy(data: bytes, index: int) -> legacy_pb2.Request:
    try:
        request = legacy_pb2.Request.FromString(data)
    except DecodeError:
        request = legacy_pb2.Request()
    return _validate_legacy(request, index)


def _validate_legacy(request: legacy_pb2.Request, index: int) -> legacy_pb2.Request:
    if request.Method not in ("QGET", "SYNC", "PUT", "POST", "DELETE"):
        raise DamagedData(
            f"log entry {index} is neither a command nor a legacy request; the log is damaged"
        )
    return request
