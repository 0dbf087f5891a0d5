"""RangeStream (spec/kv.md §14)."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.errors import Code, Compacted, EmptyKey, FutureRev, RequestError
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_stream import range_stream
from tests.storage.mvcc.rig import ALL, Range, Rig

TARGETS = (Range.VERSION, Range.CREATE, Range.MOD, Range.VALUE)


@pytest.fixture
def rig() -> Rig:
    """A hundred keys whose order differs with each sort target."""
    rig = Rig(5)
    for number in range(100):
        rig.put(b"k%03d" % (number * 37 % 100), b"v%09d" % (number * 71 % 100), lease=5)
    for number in range(0, 100, 3):
        rig.put(b"k%03d" % number, b"w%09d" % (number * 53 % 100), lease=5)
    return rig


def header(revision: int) -> bytes:
    fields = rpc_pb2.ResponseHeader(member_id=3, revision=revision).SerializeToString()
    return b"\x0a" + bytes([len(fields)]) + fields


def stream(rig: Rig, **fields: Any) -> list[rpc_pb2.RangeResponse]:
    request = Range(**{**ALL, **fields})
    return [
        rpc_pb2.RangeStreamResponse.FromString(body).range_response
        for body in range_stream(rig.store, request, header)
        if body
    ]


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"limit": 25},
        {"limit": 100},
        {"limit": 99},
        {"keys_only": True},
        {"count_only": True},
        {"count_only": True, "limit": 3},
        {"revision": 40},
        {"revision": 40, "limit": 7},
        {"key": b"k050", "range_end": b"k060"},
        {"key": b"k050", "range_end": b""},
        {"key": b"z"},
        {"sort_order": Range.ASCEND},
        {"sort_order": Range.ASCEND, "limit": 25, "revision": 40},
        *({"sort_target": target} for target in TARGETS),
        *({"sort_target": target, "limit": 25} for target in TARGETS),
        *({"sort_target": target, "keys_only": True} for target in TARGETS),
        {"sort_target": Range.VALUE, "count_only": True},
        {"sort_target": Range.MOD, "revision": 40},
        {"sort_target": Range.MOD, "key": b"z"},
    ],
)
def test_all_chunks_together_are_the_unary_reply(rig: Rig, fields: dict[str, Any]) -> None:
    """All chunks together are the unary reply (spec/kv.md S3)."""
    merged = rpc_pb2.RangeResponse()
    for chunk in stream(rig, **fields):
        merged.MergeFrom(chunk)
    expected = rig.range(**{**ALL, **fields})
    assert merged.header == rpc_pb2.ResponseHeader(member_id=3, revision=rig.store.revision)
    merged.ClearField("header")
    expected.ClearField("header")
    assert merged == expected


def test_chunks_grow(rig: Rig) -> None:
    """S2, S3: the first holds ten keys; the last alone has what concerns the whole."""
    chunks = stream(rig)
    assert [len(chunk.kvs) for chunk in chunks] == [10, 20, 40, 30]
    for chunk in chunks[:-1]:
        assert not chunk.HasField("header")
        assert (chunk.count, chunk.more) == (0, False)
    assert chunks[-1].count == 100


def test_chunks_shrink_when_they_are_large() -> None:
    """Chunks shrink when they are large (spec/kv.md S2)."""
    rig = Rig()
    for number in range(20):
        rig.put(b"k%02d" % number, b"v" * 400_000)
    assert [len(chunk.kvs) for chunk in stream(rig)][:2] == [10, 5]


def test_count_only_stream_is_one_message(rig: Rig) -> None:
    """Count only stream is one message (spec/kv.md S3)."""
    (only,) = stream(rig, count_only=True)
    assert (list(only.kvs), only.count, only.more) == ([], 100, False)


def test_all_chunks_show_the_first_revision(rig: Rig) -> None:
    """All chunks show the first revision (spec/kv.md S2)."""
    began_at = rig.store.revision
    chunks = range_stream(rig.store, Range(**ALL), header)
    seen = [next(chunks)]
    rig.delete(b"k050", b"\0")
    rig.put(b"k000")
    seen += chunks
    merged = rpc_pb2.RangeResponse()
    for body in seen:
        merged.MergeFrom(rpc_pb2.RangeStreamResponse.FromString(body).range_response)
    assert (len(merged.kvs), merged.count, merged.header.revision) == (100, 100, began_at)


def test_stream_ends_when_its_revision_is_compacted(rig: Rig) -> None:
    """A slow client holds no compaction up."""
    chunks = range_stream(rig.store, Range(**ALL), header)
    next(chunks)
    rig.put(b"z")
    rig.compact(rig.store.revision)
    with pytest.raises(Compacted):
        list(chunks)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"sort_order": 2}, "RangeStream does not support custom sort orders"),
        ({"sort_order": 1, "sort_target": 3}, "RangeStream does not support custom sort orders"),
        ({"min_mod_revision": 3}, "RangeStream does not support revision filters"),
        ({"max_create_revision": 3}, "RangeStream does not support revision filters"),
    ],
)
def test_unsupported_options_of_a_stream_are_rejected(
    rig: Rig, fields: dict[str, int], message: str
) -> None:
    """Unsupported options of a stream are rejected (spec/kv.md S1)."""
    with pytest.raises(RequestError) as refusal:
        stream(rig, **fields)
    assert (refusal.value.code, refusal.value.message) == (Code.UNIMPLEMENTED, message)


def test_stream_follows_the_rules_of_range(rig: Rig) -> None:
    """Stream follows the rules of range (spec/kv.md R1, R2)."""
    with pytest.raises(EmptyKey):
        stream(rig, key=b"")
    with pytest.raises(FutureRev):
        stream(rig, revision=500)
    rig.compact(50)
    with pytest.raises(Compacted):
        stream(rig, revision=49)


def test_chunks_stay_below_a_slice(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.storage.mvcc.range_stream.CHUNK_KEYS_MAX", 30)
    assert [len(chunk.kvs) for chunk in stream(rig)] == [10, 20, 30, 30, 10]


def test_keys_created_after_the_revision_are_not_in_the_stream(rig: Rig) -> None:
    """S2: a chunk may have nothing to show; there is no message for it."""
    revision = rig.store.revision
    for number in range(50):
        rig.put(b"a%03d" % number)
    chunks = stream(rig, revision=revision)
    assert [len(chunk.kvs) for chunk in chunks] == [10, 20, 40, 30]
    assert (chunks[0].kvs[0].key, chunks[-1].count) == (b"k000", 100)
