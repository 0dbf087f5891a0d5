"""Encodes and reads records: `mvccpb.KeyValue` messages as the backend stores them.

A record must have the same bytes as in etcd, because HashKV hashes them. So fields are written in
the order of their numbers, and fields with a default value are omitted (spec/kv.md X1).

Encoding by hand is six times as fast as with protobuf objects. A Range response is built by
concatenating stored records, without decoding them.

Unusual records, such as the empty one written by a restore (spec/bbolt.md R5), are decoded with the
protobuf library."""

from __future__ import annotations

import re
from typing import Final

from kvserver.proto import kv_pb2
from kvserver.wire.varint import read_varint, varint

_KEY_TAG: Final = 0x0A
_CREATE_REVISION_TAG: Final = 0x10
_MOD_REVISION_TAG: Final = 0x18
_VERSION_TAG: Final = 0x20
_VALUE_TAG: Final = 0x2A

_BETWEEN_KEY_AND_VALUE: Final = re.compile(
    rb"\x10[\x80-\xff]*[\x00-\x7f]\x18[\x80-\xff]*[\x00-\x7f]\x20[\x80-\xff]*[\x00-\x7f]"
)
"""Matches the fields create_revision, mod_revision and version in an encoded `KeyValue`."""


def encode_kv(
    key: bytes, create_revision: int, mod_revision: int, version: int, value: bytes, lease: int
) -> bytes:
    """Encode the `KeyValue` that a put stores. The revisions and `version` must be positive."""
    modified = varint(mod_revision)
    size = len(value)
    record = b"\x0a%b%b\x10%b\x18%b\x20%b%b%b%b" % (
        varint(len(key)),
        key,
        modified if create_revision == mod_revision else varint(create_revision),
        modified,
        varint(version),
        b"\x2a" if size else b"",
        varint(size) if size else b"",
        value,
    )
    return record + b"\x30" + varint(lease) if lease else record


def encode_tombstone(key: bytes) -> bytes:
    """Encode the `KeyValue` record that marks a key as deleted. It contains only the key."""
    return b"\x0a" + varint(len(key)) + key


def tombstone_event_kv(tombstone: bytes, main: int) -> bytes:
    """Encode the `KeyValue` of a delete event. It has the key of `tombstone`, and `main` as its
    mod_revision (spec/watch.md V2)."""
    return tombstone + b"\x18" + varint(main)


def decode_kv(record: bytes) -> kv_pb2.KeyValue:
    return kv_pb2.KeyValue.FromString(record)


def key_of(record: bytes) -> bytes:
    """Return the key of an encoded `KeyValue`."""
    if not record or record[0] != _KEY_TAG:
        return decode_kv(record).key
    size = record[1]
    if size < 0x80:
        return record[2 : 2 + size]
    size, at = read_varint(record, 1)
    return record[at : at + size]


def numbers_of(record: bytes) -> tuple[int, int, int]:
    """Return the create revision, the version and the lease ID of an encoded `KeyValue`. Raises
    `DecodeError` for exactly the records that `decode_kv` rejects."""
    create_revision = 0
    version = 0
    at = 0
    while at < len(record):
        tag = record[at]
        if tag not in (_KEY_TAG, _CREATE_REVISION_TAG, _MOD_REVISION_TAG, _VERSION_TAG, _VALUE_TAG):
            break  # the protobuf library decodes leases and unknown fields
        number, at = _read_short_varint(record, at + 1)
        if tag in (_KEY_TAG, _VALUE_TAG):
            at += number
        elif tag == _CREATE_REVISION_TAG:
            create_revision = number
        elif tag == _VERSION_TAG:
            version = number
    if at == len(record):
        return create_revision, version, 0
    kv = decode_kv(record)
    return kv.create_revision, kv.version, kv.lease


def _read_short_varint(data: bytes, at: int) -> tuple[int, int]:
    """Decode a varint of up to five bytes in data that may be invalid. Return it and the position
    after it.

    If the varint is cut off or longer, return a position beyond the data, so that the caller uses
    the protobuf library. A longer varint may be an invalid length or a negative number."""
    number = shift = 0
    while at < len(data) and shift < 35:
        byte = data[at]
        at += 1
        if byte < 0x80:
            return number | byte << shift, at
        number |= (byte & 0x7F) << shift
        shift += 7
    return 0, len(data) + 1


def create_revision_of(record: bytes) -> int:
    """Return the create revision of an encoded `KeyValue` that isn't a tombstone."""
    at = _after_key(record)
    if at >= len(record) or record[at] != _CREATE_REVISION_TAG:
        return decode_kv(record).create_revision
    create_revision, _ = read_varint(record, at + 1)
    return create_revision


def _after_key(record: bytes) -> int:
    if not record or record[0] != _KEY_TAG:
        return 0
    size, at = read_varint(record, 1)
    return at + size


def without_value(record: bytes, keeps_lease: bool) -> bytes:
    """Return an encoded `KeyValue` without its value, for `keys_only` (spec/kv.md R11). The lease
    ID is removed too, unless `keeps_lease` is set."""
    numbers = _BETWEEN_KEY_AND_VALUE.match(record, _after_key(record))
    if numbers is None:
        kv = decode_kv(record)
        kv.value = b""
        if not keeps_lease:
            kv.lease = 0
        return kv.SerializeToString()
    at = numbers.end()
    head = record[:at]
    if not keeps_lease:
        return head
    if record[at : at + 1] == b"\x2a":
        size, at = read_varint(record, at + 1)
        at += size
    return head + record[at:]
