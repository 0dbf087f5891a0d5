"""Encodes and reads records: `mvccpb.KeyValue` messages as the backend stores them.

Records are canonical: fields in number order, defaults left out (spec/kv.md X1), so that HashKV
equals etcd's. Joining bytes here takes 0.2 us for a record where a message object takes 1.2 us, and
a Range response is a join of stored records: nothing is decoded and encoded again on the way out.

The decoders leave a record to protobuf unless it has the usual fields: a restore with bumped
revisions writes an empty one (spec/bbolt.md R5).
"""

from __future__ import annotations

import re
from typing import Final

from kvserver.proto import kv_pb2
from kvserver.wire.varint import read_varint, varint

_BETWEEN_KEY_AND_VALUE: Final = re.compile(
    rb"\x10[\x80-\xff]*[\x00-\x7f]\x18[\x80-\xff]*[\x00-\x7f]\x20[\x80-\xff]*[\x00-\x7f]"
)
"""Matches the fields create_revision, mod_revision and version. A loop over the bytes takes twice
as long."""


def encode_kv(
    key: bytes, create_revision: int, mod_revision: int, version: int, value: bytes, lease: int
) -> bytes:
    """Encode the record of a put. The revisions and the version must be positive."""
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
    """The record of a deletion, which only contains the key (M7)."""
    return b"\x0a" + varint(len(key)) + key


def tombstone_event_kv(tombstone: bytes, main: int) -> bytes:
    """The KeyValue of a deletion event: the key and its revision (spec/watch.md V2)."""
    return tombstone + b"\x18" + varint(main)


def decode_kv(record: bytes) -> kv_pb2.KeyValue:
    return kv_pb2.KeyValue.FromString(record)


def key_of(record: bytes) -> bytes:
    """The key of a record: its first field."""
    if not record or record[0] != 0x0A:
        return decode_kv(record).key
    size = record[1]
    if size < 0x80:
        return record[2 : 2 + size]
    size, at = read_varint(record, 1)
    return record[at : at + size]


def numbers_of(record: bytes) -> tuple[int, int, int]:
    """The create revision, the version and the lease of a put's record. Only records with a lease
    or an unknown field are left to protobuf, which copies the value."""
    create_revision = version = at = 0
    while at < len(record) and (tag := record[at]) in (0x0A, 0x10, 0x18, 0x20, 0x2A):
        number, at = read_varint(record, at + 1)
        if tag in (0x0A, 0x2A):  # key and value
            at += number
        elif tag == 0x10:
            create_revision = number
        elif tag == 0x20:
            version = number
    if at == len(record):
        return create_revision, version, 0
    kv = decode_kv(record)
    return kv.create_revision, kv.version, kv.lease


def create_revision_of(record: bytes) -> int:
    """The create revision of a put's record: the field behind the key."""
    at = _after_key(record)
    if at >= len(record) or record[at] != 0x10:
        return decode_kv(record).create_revision
    return read_varint(record, at + 1)[0]


def _after_key(record: bytes) -> int:
    if not record or record[0] != 0x0A:
        return 0
    size, at = read_varint(record, 1)
    return at + size


def without_value(record: bytes, keeps_lease: bool) -> bytes:
    """Return a record without its value, for a response with `keys_only` (R11)."""
    found = _BETWEEN_KEY_AND_VALUE.match(record, _after_key(record))
    if found is None:
        kv = decode_kv(record)
        kv.value = b""
        kv.lease = kv.lease if keeps_lease else 0
        return kv.SerializeToString()
    at = found.end()
    head = record[:at]
    if not keeps_lease:
        return head
    if record[at : at + 1] == b"\x2a":
        size, at = read_varint(record, at + 1)
        at += size
    return head + record[at:]
