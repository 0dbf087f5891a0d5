"""RangeStream (spec/kv.md §14)."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from kvserver.errors import Code, Compacted, EmptyKey, FutureRev, RequestError
from kvserver.limits import WorkLimits
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.range_stream import CHUNK_BYTES_MAX, RangeStream
from tests.storage.mvcc.fakes import ALL, MemoryStore, Range

TARGETS = (Range.VERSION, Range.CREATE, Range.MOD, Range.VALUE)


@pytest.fixture
def kv_store() -> MemoryStore:
    """A hundred keys whose order differs with each sort target."""
    kv_store = MemoryStore(5)
    for number in range(100):
        kv_store.put(b"k%03d" % (number * 37 % 100), b"v%09d" % (number * 71 % 100), lease=5)
    for number in range(0, 100, 3):
        kv_store.put(b"k%03d" % number, b"w%09d" % (number * 53 % 100), lease=5)
    return kv_store


def header(revision: int) -> bytes:
    fields = rpc_pb2.ResponseHeader(member_id=3, revision=revision).SerializeToString()
    return b"\x0a" + bytes([len(fields)]) + fields


def range_stream(kv_store: MemoryStore, request: rpc_pb2.RangeRequest) -> Iterator[Any]:
    read = RangeStream(kv_store.store, request, header)
    if read.sorted_keys is not None:
        read.sorted_keys.finish()
    return read.chunks(lambda: CHUNK_BYTES_MAX)


def stream(kv_store: MemoryStore, **fields: Any) -> list[rpc_pb2.RangeResponse]:
    request = Range(**{**ALL, **fields})
    return [
        rpc_pb2.RangeStreamResponse.FromString(body).range_response
        for body in range_stream(kv_store, request)
        if body and isinstance(body, bytes)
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
def test_range_stream_chunks_together_equal_the_unary_range_response(
    kv_store: MemoryStore, fields: dict[str, Any]
) -> None:
    # spec/kv.md S3
    merged = rpc_pb2.RangeResponse()
    for chunk in stream(kv_store, **fields):
        merged.MergeFrom(chunk)
    expected = kv_store.range(**{**ALL, **fields})
    assert merged.header == rpc_pb2.ResponseHeader(member_id=3, revision=kv_store.store.revision)
    merged.ClearField("header")
    expected.ClearField("header")
    assert merged == expected


def test_random_range_streams_equal_the_unary_range_responses(kv_store: MemoryStore) -> None:
    rng = random.Random(1)
    for _ in range(200):
        key, end = (b"k%03d" % rng.randrange(105) for _ in range(2))
        if rng.random() < 0.2:
            kv_store.delete(key)
        kv_store.backend.set_reads_ahead(rng.random() < 0.5)
        fields = {
            "key": key,
            "range_end": rng.choice([end, b"", b"\0", b"\0"]),
            "limit": rng.choice([0, rng.randrange(40)]),
            "revision": rng.choice([0, rng.randint(1, kv_store.store.revision)]),
            "sort_target": rng.choice([Range.KEY, rng.choice(TARGETS)]),
            "keys_only": rng.random() < 0.3,
            "count_only": rng.random() < 0.1,
        }
        merged = rpc_pb2.RangeResponse()
        for chunk in stream(kv_store, **fields):
            merged.MergeFrom(chunk)
        merged.header.ClearField("member_id")
        kv_store.backend.set_reads_ahead(False)
        assert merged == kv_store.range(**fields), fields


def test_range_stream_chunks_start_small_and_grow(kv_store: MemoryStore) -> None:
    """The first chunk has ten keys, and only the last has the header, `more` and `count` (S2,
    S3)."""
    chunks = stream(kv_store)
    assert [len(chunk.kvs) for chunk in chunks] == [10, 20, 40, 30]
    for chunk in chunks[:-1]:
        assert not chunk.HasField("header")
        assert (chunk.count, chunk.more) == (0, False)
    assert chunks[-1].count == 100


def test_range_stream_chunks_get_fewer_keys_when_their_size_is_large() -> None:
    # spec/kv.md S2
    kv_store = MemoryStore()
    for number in range(20):
        kv_store.put(b"k%02d" % number, b"v" * 400_000)
    assert [len(chunk.kvs) for chunk in stream(kv_store)][:2] == [10, 5]


def test_count_only_stream_is_one_message(kv_store: MemoryStore) -> None:
    # spec/kv.md S3
    (only,) = stream(kv_store, count_only=True)
    assert (list(only.kvs), only.count, only.more) == ([], 100, False)


def test_all_chunks_are_read_at_the_revision_of_the_first_chunk(kv_store: MemoryStore) -> None:
    # spec/kv.md S2
    began_at = kv_store.store.revision
    chunks = range_stream(kv_store, Range(**ALL))
    seen = [next(chunks)]
    kv_store.delete(b"k050", b"\0")
    kv_store.put(b"k000")
    seen += chunks
    merged = rpc_pb2.RangeResponse()
    for body in seen:
        merged.MergeFrom(rpc_pb2.RangeStreamResponse.FromString(body).range_response)
    assert (len(merged.kvs), merged.count, merged.header.revision) == (100, 100, began_at)


def test_stream_ends_when_its_revision_is_compacted(kv_store: MemoryStore) -> None:
    """A slow client doesn't delay a compaction."""
    chunks = range_stream(kv_store, Range(**ALL))
    next(chunks)
    kv_store.put(b"z")
    kv_store.compact(kv_store.store.revision)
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
def test_range_stream_rejects_unsupported_options(
    kv_store: MemoryStore, fields: dict[str, int], message: str
) -> None:
    # spec/kv.md S1
    with pytest.raises(RequestError) as refusal:
        stream(kv_store, **fields)
    assert (refusal.value.code, refusal.value.message) == (Code.UNIMPLEMENTED, message)


def test_range_stream_handles_its_options_like_unary_range(kv_store: MemoryStore) -> None:
    # spec/kv.md R1, R2
    with pytest.raises(EmptyKey):
        stream(kv_store, key=b"")
    with pytest.raises(FutureRev):
        stream(kv_store, revision=500)
    kv_store.compact(50)
    with pytest.raises(Compacted):
        stream(kv_store, revision=49)


def test_range_stream_limits_the_number_of_keys_per_chunk(kv_store: MemoryStore) -> None:
    kv_store.reopen(WorkLimits(chunk_keys_max=30))
    assert [len(chunk.kvs) for chunk in stream(kv_store)] == [10, 20, 30, 30, 10]


def test_range_stream_omits_keys_created_after_its_revision(kv_store: MemoryStore) -> None:
    """No message is sent for a chunk without keys (S2)."""
    revision = kv_store.store.revision
    for number in range(50):
        kv_store.put(b"a%03d" % number)
    chunks = stream(kv_store, revision=revision)
    assert [len(chunk.kvs) for chunk in chunks] == [10, 20, 40, 30]
    assert (chunks[0].kvs[0].key, chunks[-1].count) == (b"k000", 100)


def test_stream_holds_no_later_chunk_while_its_client_reads_one(kv_store: MemoryStore) -> None:
    backend = kv_store.store.backend
    with patch.object(backend, "get_many", wraps=backend.get_many) as reads:
        next(filter(None, range_stream(kv_store, Range(**ALL))))
    assert sum(len(call.args[0]) for call in reads.call_args_list) == 10
