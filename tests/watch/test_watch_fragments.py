"""Fragmentation (spec/watch.md D6, D7)."""

from __future__ import annotations

import pytest

from kvserver.wire.watch_response import fragments
from tests.watch.fakes import HubHarness

F = 624_288


def test_large_replay_is_split_into_fragments() -> None:  # case 19
    harness = HubHarness(fragment_bytes=F)
    for number in range(32):
        harness.put(b"key%02d" % number, value=b"x" * 40_000)
    harness.create(b"key", b"kez", start_revision=1, fragment=True)
    _, *pieces = harness.take()
    assert [len(r.events) for r in pieces] == [15, 15, 2]
    assert [r.fragment for r in pieces] == [True, True, False]
    assert {(r.watch_id, r.header.revision) for r in pieces} == {(0, 33)}
    assert all(r.ByteSize() < F for r in pieces)
    assert [e.kv.mod_revision for r in pieces for e in r.events] == list(range(2, 34))


def test_response_is_not_split_without_the_fragment_option() -> None:  # D7
    harness = HubHarness(fragment_bytes=1000)
    harness.create(b"a", b"b")
    harness.create(b"a", b"b", fragment=True)
    harness.take()
    harness.put(*(b"a%d" % i for i in range(5)), value=b"x" * 400)
    got = [(r.watch_id, len(r.events), r.fragment) for r in harness.take()]
    assert got == [(0, 5, False), (1, 2, True), (1, 2, True), (1, 1, False)]


def test_single_event_is_never_split() -> None:  # D6
    harness = HubHarness(fragment_bytes=100)
    harness.create(b"a", fragment=True)
    harness.take()
    harness.put(b"a", value=b"x" * 400)
    assert [(len(r.events), r.fragment) for r in harness.take()] == [(1, False)]


@pytest.mark.parametrize("limit", range(60, 140))
def test_response_is_split_only_if_it_reaches_the_fragment_size_limit(
    limit: int,
) -> None:  # D6: split when size >= F
    harness = HubHarness(fragment_bytes=limit)
    harness.create(b"a", b"b", fragment=True)
    harness.take()
    harness.put(b"a1", b"a2", value=b"x" * 20)
    responses = harness.take()
    first_size = responses[0].ByteSize()
    if len(responses) == 1:
        assert first_size < limit and not responses[0].fragment
    else:
        assert [len(r.events) for r in responses] == [1, 1]
        first, second = responses
        assert first.fragment and not second.fragment
        joined = first.ByteSize() - 2 + sum(e.ByteSize() + 2 for e in second.events)
        assert joined >= limit


def test_fragment_has_at_least_one_event() -> None:
    assert fragments(b"h", [b"e" * 50, b"f" * 50], 10) == [
        [b"h", b"\x38\x01", b"e" * 50],
        [b"h", b"f" * 50],
    ]


@pytest.mark.parametrize("limit", range(20, 40))
def test_fragments_are_as_large_as_the_limit_allows(limit: int) -> None:  # D6: below F, never at it
    entries = [b"e" * 5] * 12
    pieces = [b"".join(parts) for parts in fragments(b"head", entries, limit)]
    sizes = [len(piece) for piece in pieces[:-1]]
    assert len(set(sizes)) <= 1
    assert all(limit - 5 <= size < limit for size in sizes)
    assert sum(piece.count(b"e" * 5) for piece in pieces) == 12


def test_slow_client_gets_all_fragments_of_large_responses() -> None:  # D1
    harness = HubHarness(fragment_bytes=1000)
    harness.create(b"a", b"b", fragment=True)
    harness.take()
    harness.sink.room = 0
    harness.put(*(b"a%d" % i for i in range(5)), value=b"x" * 400)
    assert harness.take() == []
    harness.sink.room = 1
    harness.stream.resume()
    assert [(len(r.events), r.fragment) for r in harness.take()] == [
        (2, True),
        (2, True),
        (1, False),
    ]


@pytest.mark.integration
def test_fragments_of_a_revision_with_many_events_stay_below_the_size_limit() -> None:  # D6
    harness = HubHarness(fragment_bytes=50_000)
    changes = [(b"k%04d" % number, b"v" * (1000 if number < 200 else 1)) for number in range(5000)]
    harness.commit(*changes)
    harness.create(b"k", b"l", start_revision=2, fragment=True)
    _, *responses = harness.take()
    assert [(e.kv.key, e.kv.value) for r in responses for e in r.events] == changes
    assert all(r.fragment and 45_000 < r.ByteSize() < 50_000 for r in responses[:-1])
    assert not responses[-1].fragment and responses[-1].ByteSize() < 50_000
