"""Fast encoders for Raft entries and the most frequent Raft messages (spec/raft-wire.md §1, §2).

Encoding an entry by hand takes about 0.5 µs, instead of 1.3 µs with the protobuf library. The
encoded entry can also be reused in the messages to all followers.

The byte literals are protobuf tags. Fields whose value is 0 are omitted, except in the hard state.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache

from kvserver.wire.varint import number_field, varint

EntryFields = tuple[int, int, int, bytes]
"""The fields of an entry: index, term, type and data."""


def encode_entries(entries: Iterable[EntryFields]) -> list[bytes]:
    out = []
    head = b""
    last_term = last_kind = -1
    for index, term, kind, data in entries:
        if term != last_term or kind != last_kind:
            last_term = term
            last_kind = kind
            head = number_field(b"\x08", kind) + number_field(b"\x10", term)
        number = number_field(b"\x18", index)
        if data:
            out.append(b"%b%b\x22%b%b" % (head, number, varint(len(data)), data))
        else:
            out.append(head + number)
    return out


def entry_type_of(entry: bytes) -> int:
    """Return the type field of an encoded `raftpb.Entry`. Unlike the protobuf library, this doesn't
    turn an unknown type into 0."""
    return entry[1] if entry[:1] == b"\x08" else 0


def encode_hard_state(term: int, vote: int, commit: int) -> bytes:
    return _term_and_vote(term, vote) + varint(commit)


@lru_cache(8)
def _term_and_vote(term: int, vote: int) -> bytes:
    return b"\x08%b\x10%b\x18" % (varint(term), varint(vote))


@lru_cache(256)
def message_head(kind: int, to: int, from_: int, term: int) -> bytes:
    """Encode the type, receiver, sender and term of a `raftpb.Message`. Results are cached."""
    route = number_field(b"\x10", to) + number_field(b"\x18", from_)
    return number_field(b"\x08", kind) + route + number_field(b"\x20", term)


def encode_message(
    head: bytes, log_term: int, index: int, entries: Sequence[bytes], commit: int
) -> bytes:
    """Encode a `raftpb.Message` up to `commit`; the caller may append later fields. `head` holds
    the first fields, as encoded by `message_head`."""
    parts = [head, number_field(b"\x28", log_term), number_field(b"\x30", index)]
    for entry in entries:
        parts += (b"\x3a", varint(len(entry)), entry)
    parts.append(number_field(b"\x40", commit))
    return b"".join(parts)
