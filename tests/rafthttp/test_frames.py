"""The bytes of both kinds of stream (spec/peer.md §3, cases 2 to 5)."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator

import pytest

from kvserver.limits import PEER_FRAME_BYTES_MAX
from kvserver.raft.codec import encode_message
from kvserver.raft.errors import MalformedMessage
from kvserver.raft.types import EARLY_COMMIT, Entry, EntryType, Message, MessageType
from kvserver.rafthttp.frames import (
    LENGTH,
    AppendReader,
    AppendWriter,
    EntryCache,
    MessageReader,
    MessageWriter,
)

A, B, C = 0x58D52BB3814A8973, 0xEC891ECED12E4FCB, 0xD795E9DD7CA37011


def entry(index: int, term: int = 2, data: bytes = b"") -> Entry:
    return Entry(index, term, EntryType.NORMAL, data)


def append(
    index: int, log_term: int, term: int = 2, entries: tuple[Entry, ...] = (), commit: int = 0
) -> Message:
    return Message(
        MessageType.APPEND, C, B, term, log_term=log_term, index=index, entries=entries,
        commit=commit,
    )  # fmt: skip


def pieces(data: bytes, size: int) -> Iterator[bytes]:
    for at in range(0, len(data), size):
        yield data[at : at + size]


MESSAGES = [
    Message(MessageType.VOTE, B, A, 2, log_term=1, index=3),
    Message(MessageType.HEARTBEAT, B, A, 2, commit=7, context=b"\1\0\0\0\0\0\0\0"),
    Message(MessageType.READ_INDEX, B, C, entries=(Entry(0, 0, EntryType.NORMAL, b"ctx"),)),
]


@pytest.mark.parametrize("size", range(1, 40))
def test_messages_split_at_any_byte_are_decoded(size: int) -> None:
    """The reader accepts chunks of any size (spec/peer.md case 2)."""
    writer = MessageWriter(EntryCache())
    data = b"".join(
        [writer.encode(MESSAGES[0]), writer.heartbeat, *map(writer.encode, MESSAGES[1:])]
    )
    reader = MessageReader()
    got = [message for piece in pieces(data, size) for message in reader.feed(piece)]
    assert got == MESSAGES


def test_too_large_frame_is_rejected_before_it_is_read() -> None:
    """Too large frame is rejected before it is read (spec/peer.md case 2)."""
    with pytest.raises(MalformedMessage, match="limit exceeded"):
        MessageReader().feed(LENGTH.pack(PEER_FRAME_BYTES_MAX + 1))
    with pytest.raises(MalformedMessage):
        AppendReader(B, C).feed(b"\x01" + LENGTH.pack(PEER_FRAME_BYTES_MAX))
    with pytest.raises(MalformedMessage, match="unknown frame type"):
        AppendReader(B, C).feed(b"\x07")


APPENDS = [
    append(3, 1, entries=(entry(4),), commit=3),
    append(4, 2, entries=(entry(5, data=b"x"), entry(6, data=b"y" * 200)), commit=4),
    append(6, 2, commit=6),
    append(6, 2, term=3, entries=(entry(7, 3),), commit=6),
    append(7, 3, term=3, entries=(entry(8, 3, b"z"),), commit=7),
]
TYPES = [2, 1, 1, 2, 1]


def test_compact_append_frame_is_used_only_for_consecutive_entries_of_one_term() -> None:
    """The first frame of a stream is always a complete message (spec/peer.md case 4)."""
    writer = AppendWriter(EntryCache())
    assert [writer.encode(message)[0] for message in APPENDS] == TYPES
    writer = AppendWriter(EntryCache())
    writer.encode(append(4, 1, entries=(entry(5),)))
    assert writer.encode(append(5, 2))[0] == 1
    assert writer.encode(append(5, 1))[0] == 2
    assert writer.encode(append(5, 2, term=3))[0] == 2


@pytest.mark.parametrize("size", [1, 2, 3, 7, 30, 10_000])
def test_append_messages_are_unchanged_after_passing_through_a_msgapp_stream(size: int) -> None:
    """Both frame types decode to the original messages (spec/peer.md case 3)."""
    writer = AppendWriter(EntryCache())
    data = b"".join([writer.encode(m) + writer.heartbeat for m in APPENDS])
    reader = AppendReader(B, C)
    got = [message for piece in pieces(data, size) for message in reader.feed(piece)]
    assert got == APPENDS


@pytest.mark.parametrize("index", [5, 6])
def test_append_with_a_context_is_sent_as_a_complete_message(index: int) -> None:
    """An ENTRIES frame has no field for a context. Later appends are still decoded correctly."""
    writer, reader = AppendWriter(EntryCache()), AppendReader(B, C)
    messages = [
        append(4, 2, entries=(entry(5), entry(6))),
        append(6, 2, commit=4),
        append(index, 2, commit=4)._replace(context=EARLY_COMMIT),
        append(6, 2, entries=(entry(7),), commit=5),
        append(7, 2, commit=6),
    ]
    assert [message for m in messages for message in reader.feed(writer.encode(m))] == messages


def test_stream_of_an_etcd_leader_is_decoded() -> None:
    """The bytes are the example of spec/peer.md §3.3, as etcd 3.5 encodes it (case 5)."""
    first = bytes.fromhex(
        "08031091e08de5d7bbfacad70118cb9fb989edd9c7c4ec012002280130033a060800100218044003500058006800"
    )
    five, six, seven = (
        bytes.fromhex(f"0800100218{index:02x}2201{index:02x}") for index in (5, 6, 7)
    )
    frames = b"\x02" + LENGTH.pack(len(first)) + first
    frames += b"\x01" + LENGTH.pack(3)
    for body in (five, six, seven):
        frames += LENGTH.pack(len(body)) + body
    frames += LENGTH.pack(4) + b"\x01" + LENGTH.pack(0) + LENGTH.pack(7) + b"\x00"
    got = AppendReader(B, C).feed(frames)
    assert got == [
        append(3, 1, entries=(entry(4),), commit=3),
        append(4, 2, entries=tuple(entry(i, data=bytes((i,))) for i in (5, 6, 7)), commit=4),
        append(7, 2, commit=7),
    ]


@pytest.mark.parametrize(
    "heartbeat",
    [
        "08081000180020002800300040004a0a12080a0228001000180050005800",
        "0808100018002000280030004000500058006800",
        "0808",
    ],
)
def test_decoder_discards_the_link_heartbeats_of_every_etcd_release(heartbeat: str) -> None:
    """Link heartbeats of every release are dropped (spec/peer.md case 6)."""
    body = bytes.fromhex(heartbeat)
    assert MessageReader().feed(LENGTH.pack(len(body)) + body) == []


def test_entries_sent_to_several_peers_are_encoded_once() -> None:
    cache = EntryCache()
    entries = (entry(4), entry(5, data=b"x"))
    assert cache.encode(entries) is cache.encode(tuple(entries))
    assert cache.encode((entry(4), entry(5, data=b"y"))) != cache.encode(entries)


@pytest.mark.integration
def test_streams_that_share_an_entry_cache_deliver_the_messages_that_were_sent() -> None:
    """A leader sends overlapping parts of its log to two followers. New terms replace its end."""
    rng, cache = random.Random(1), EntryCache()
    streams = [(AppendWriter(cache), AppendReader(B, C)) for _ in range(2)]
    log, term, sent, frame_types = [entry(0)], 2, [0, 0], set()
    for _ in range(2000):
        if rng.random() < 0.2 and len(log) > 1:
            term += 1
            log[-1] = entry(len(log) - 1, term)
        if rng.random() < 0.3:
            log.append(entry(len(log), term, rng.randbytes(3)))
        follower = rng.randrange(2)
        index = sent[follower] - rng.choice([0, 0, 0, 1, 2])
        index = min(max(index, 0), len(log) - 1)
        entries = tuple(log[index + 1 : index + 1 + rng.randrange(4)])
        sent[follower] = index + len(entries)
        message = append(index, log[index].term, term, entries, commit=rng.randrange(2))
        writer, reader = streams[follower]
        frame = writer.encode(message)
        frame_types.add(frame[0])
        assert reader.feed(frame) == [message]
        assert MessageWriter(cache).encode(message)[LENGTH.size :] == encode_message(message)
    assert frame_types == {1, 2}


@pytest.mark.integration
@pytest.mark.parametrize("is_msgapp", [False, True])
def test_large_frames_in_small_pieces_are_read_in_linear_time(is_msgapp: bool) -> None:
    writer = AppendWriter(EntryCache()) if is_msgapp else MessageWriter(EntryCache())
    reader = AppendReader(B, C) if is_msgapp else MessageReader()
    for index in (1, 2):  # both frame types of msgapp
        message = append(index, 2, entries=(entry(index + 1, data=bytes(8 << 20)),))
        found, end = [], time.thread_time() + 2
        for piece in pieces(writer.encode(message), 256):
            found += reader.feed(piece)
            assert time.thread_time() < end
        assert found == [message]
