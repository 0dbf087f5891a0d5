"""Encodes a `WatchResponse` with events (spec/wire-api.md §2.5).

Many watchers get nearly the same response. So a response is concatenated from three encoded parts:

1. The header, which all watchers share.
2. The watch ID.
3. One *entry* for each event, which all watchers with the same options share.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvserver.wire.varint import number_field, varint

_FRAGMENT: Final = b"\x38\x01"
_DELETE_TYPE: Final = b"\x08\x01"


def watch_id_field(watch_id: int) -> bytes:
    return number_field(b"\x10", watch_id)


def event_entry(is_delete: bool, kv: bytes, prev_kv: bytes | None) -> bytes:
    """Encode one element of `WatchResponse.events`. `kv` and `prev_kv` are encoded `KeyValue`s."""
    # The protobuf tags: 0x5a is WatchResponse.events, 0x12 is Event.kv, and 0x1a is Event.prev_kv.
    kv_head = b"%b\x12%b" % (_DELETE_TYPE if is_delete else b"", varint(len(kv)))
    size = len(kv_head) + len(kv)
    if prev_kv is None:
        return b"\x5a%b%b%b" % (varint(size), kv_head, kv)
    prev_head = b"\x1a" + varint(len(prev_kv))
    size += len(prev_head) + len(prev_kv)
    return b"\x5a%b%b%b%b%b" % (varint(size), kv_head, kv, prev_head, prev_kv)


def fragments(prefix: bytes, entries: Sequence[bytes], limit_bytes: int) -> list[list[bytes]]:
    """Split a watch response into fragments, each a list of byte strings. A fragment is smaller
    than `limit_bytes` or has a single event (spec/watch.md D6). Each fragment starts with `prefix`:
    the encoded header and watch ID."""
    pieces: list[list[bytes]] = []
    room = limit_bytes - len(prefix) - len(_FRAGMENT)
    size = room  # makes the first entry start a fragment
    for entry in entries:
        if size + len(entry) >= room:
            pieces.append([])
            size = 0
        pieces[-1].append(entry)
        size += len(entry)
    bodies = [[prefix, _FRAGMENT, *piece] for piece in pieces[:-1]]
    return [*bodies, [prefix, *pieces[-1]]]
