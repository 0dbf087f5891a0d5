"""The command envelope: what a normal log entry carries (spec/raft-wire.md §3).

A request is encoded again for the log, so that every member decodes it alike; only plain ones,
whose bytes are canonical, are copied. The member that proposed an entry applies the request it has
already parsed. Entries of others, and our own after a restart, are parsed from their bytes.
"""

from __future__ import annotations

from enum import IntEnum
from types import SimpleNamespace
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvserver.auth.identity import NOBODY, Identity
from kvserver.errors import FatalError, PermissionDenied
from kvserver.proto import internal_pb2, legacy_pb2, rpc_pb2
from kvserver.wire.decoding import decode_trusted
from kvserver.wire.plain_requests import PlainPut, PlainTxn, extent, plain_put, plain_txn
from kvserver.wire.varint import VARINT_BYTES_MAX, low_bits, varint


class Kind(IntEnum):
    """Operations of the log, by their field number in `InternalRaftRequest`."""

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


OPERATIONS: Final = {kind: "".join(map(str.capitalize, kind.name.split("_"))) for kind in Kind}
"""etcd's names of the operations, as its metrics have them."""
HEADER_FIELD: Final = 100
_ID_TAG: Final = 0x08
"""Of the field `ID` in the header and in a legacy request, which begins with it."""
_USERNAME: Final = "etcdserverpb.RequestHeader.username"
IDENTITIES_CACHED_MAX: Final = 1000


_TAGS: Final = {kind: varint(kind << 3 | 2) for kind in Kind}
_PUT_TAG: Final = Kind.PUT << 3 | 2
_TXN_TAG: Final = Kind.TXN << 3 | 2
_HEADER_TAG: Final = varint(HEADER_FIELD << 3 | 2)


class HeaderEncoder:
    """Encodes request headers; the upper 50 bits of an id change only every 16 384 requests."""

    __slots__ = ("_high", "_identities", "_tail")

    def __init__(self) -> None:
        self._high = -1
        self._tail = b""
        self._identities: dict[Identity, bytes] = {}

    def encode(self, request_id: int) -> bytes:
        """`header {ID: request_id}` with its tag. Ids are at least 2**14 (they carry the time)."""
        high = request_id >> 14
        if high != self._high:
            self._high = high
            self._tail = varint(high)
        body = low_bits(request_id) + self._tail
        return b"%b%b\x08%b" % (_HEADER_TAG, varint(len(body) + 1), body)

    def encode_with(self, request_id: int, identity: Identity) -> bytes:
        """The same with `username` and `auth_revision`: who proposes it (spec/auth.md §2)."""
        if not identity.username:
            return self.encode(request_id)
        who = self._identities.get(identity)
        if who is None:
            try:
                name = identity.username.encode()
            except UnicodeEncodeError:  # a user of etcd 3.6 or older; 3.7 can't parse the name
                raise PermissionDenied from None
            who = b"\x12" + varint(len(name)) + name + b"\x18" + varint(identity.revision)
            if len(self._identities) >= IDENTITIES_CACHED_MAX:
                self._identities.clear()
            self._identities[identity] = who
        high = request_id >> 14
        if high != self._high:
            self._high = high
            self._tail = varint(high)
        body = b"\x08%b%b%b" % (low_bits(request_id), self._tail, who)
        return b"%b%b%b" % (_HEADER_TAG, varint(len(body)), body)


def encode_command(kind: Kind, request: Any, header: bytes) -> bytes:
    """One operation and its header, in field order. A client's request must come from
    `decode_request`, or be plain."""
    body: bytes
    if isinstance(request, PlainPut) or isinstance(request, PlainTxn):  # noqa: SIM101 (compiled)
        body = request.encoded
    else:
        body = request.SerializeToString()
    length = varint(len(body))
    if kind < HEADER_FIELD:
        return b"%b%b%b%b" % (_TAGS[kind], length, body, header)
    return b"%b%b%b%b" % (header, _TAGS[kind], length, body)


def _decode_write(data: bytes) -> tuple[Kind, Any] | None:
    """Kind and request if `data` is a put or a transaction without a user's name, as etcd and we
    encode them. Hot: most entries that a follower or a starting member applies."""
    size = len(data)
    if size < 3 or data[0] not in (_PUT_TAG, _TXN_TAG):
        return None
    start, end = extent(data, 1)
    # The header follows: its tag (two bytes), its length, and the ID as its only field.
    id_start = end + 4
    if not start or not id_start < size <= id_start + VARINT_BYTES_MAX:
        return None
    if data[end : end + 2] != _HEADER_TAG or data[end + 2] != size - end - 3:
        return None
    if data[end + 3] != _ID_TAG or data[size - 1] > 0x7F:
        return None
    for position in range(id_start, size - 1):
        if data[position] < 0x80:
            return None  # another field follows the ID
    body = data[start:end]
    if data[0] == _PUT_TAG:
        return Kind.PUT, plain_put(body) or decode_trusted(rpc_pb2.PutRequest, body)[0]
    return Kind.TXN, plain_txn(body) or decode_trusted(rpc_pb2.TxnRequest, body)[0]


def decode_envelope(data: bytes) -> tuple[internal_pb2.InternalRaftRequest, dict[str, str]]:
    """See `decode_trusted`. Also raises `DecodeError` for a legacy request (releases up to 3.5),
    whose second field is text (spec/raft-wire.md W7)."""
    if data and data[0] == _ID_TAG:
        return internal_pb2.InternalRaftRequest.FromString(data), {}
    return decode_trusted(internal_pb2.InternalRaftRequest, data)


def decode_command(data: bytes, index: int) -> tuple[Kind, Any, Identity]:
    """The operation, its request, and in whose name it was proposed.

    An operation we do not know is fatal: skipping it would let this member's state differ from the
    others' (spec/raft-wire.md W2).
    """
    try:
        write = _decode_write(data)
        if write is not None:
            return *write, NOBODY
        envelope, invalid_strings = decode_envelope(data)
    except DecodeError:
        return Kind.LEGACY, _decode_legacy(data, index), NOBODY
    if envelope.HasField("v2"):
        return Kind.LEGACY, _checked_legacy(envelope.v2, index), NOBODY
    header = envelope.header
    if not envelope.ID and not envelope.HasField("header"):
        raise FatalError(
            f"log entry {index} holds a request without an ID, which no member proposes; the "
            "log is damaged: restore this member from its peers or a snapshot"
        )
    username = invalid_strings.get(_USERNAME, header.username)
    identity = Identity(username, header.auth_revision) if username else NOBODY
    for field, value in envelope.ListFields():
        if field.name in ("ID", "header"):
            continue
        if invalid_strings and Kind.AUTH_ENABLE <= field.number < Kind.CLUSTER_VERSION_SET:
            value = _with_strings(value, invalid_strings)
        try:
            return Kind(field.number), value, identity
        except ValueError:
            raise FatalError(
                f"log entry {index} holds operation {field.number} ({field.name}), which this "
                "release cannot apply; start a release that knows it"
            ) from None
    raise FatalError(
        f"log entry {index} holds no operation known to this release; start a release that knows it"
    )


def _with_strings(request: Any, strings: dict[str, str]) -> SimpleNamespace:
    """Takes the place of a request about users or roles whose names aren't UTF-8."""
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
    return _checked_legacy(request, index)


def _checked_legacy(request: legacy_pb2.Request, index: int) -> legacy_pb2.Request:
    if request.Method not in ("QGET", "SYNC", "PUT", "POST", "DELETE"):
        raise FatalError(
            f"log entry {index} is neither a command nor a legacy request; the log is damaged: "
            "restore this member from its peers or a snapshot"
        )
    return request
