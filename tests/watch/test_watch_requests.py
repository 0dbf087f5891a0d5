"""Create, cancel and ids (spec/watch.md §1, §9)."""

from __future__ import annotations

import pytest

from kvserver.proto import rpc_pb2
from kvserver.watch.stream import WatchStream
from kvserver.watch.watcher import Sink
from tests.watch.fakes import FakeHistory, FakeSink, HubHarness, new_hub

EMPTY = "mvcc: watcher range is empty"
DUPLICATE = "mvcc: duplicate watch ID provided on the WatchStream"
COMPACTED = "etcdserver: mvcc: required revision has been compacted"


def refusal(response: rpc_pb2.WatchResponse) -> tuple[bool, bool, int, str, int]:
    return (
        response.created,
        response.canceled,
        response.watch_id,
        response.cancel_reason,
        response.header.revision,
    )


def test_create_response_has_the_watch_id_and_current_revision(
    at_revision_6: HubHarness,
) -> None:  # case 1, W4, W6
    at_revision_6.create(b"k0")
    (created,) = at_revision_6.take()
    assert created.created and not created.canceled and not created.events
    assert (created.watch_id, created.header.revision) == (0, 6)
    assert (created.header.cluster_id, created.header.member_id) == (7, 9)
    assert created.header.raft_term == 3


def test_watch_replays_events_from_its_start_revision(at_revision_6: HubHarness) -> None:  # case 2
    at_revision_6.create(b"k0")
    at_revision_6.create(b"k", b"l", start_revision=2)
    _, created, replay = at_revision_6.take()
    assert created.created and (created.watch_id, created.header.revision) == (1, 6)
    assert (replay.watch_id, replay.header.revision) == (1, 6)
    assert [e.kv.mod_revision for e in replay.events] == [2, 3, 4, 5, 6]


def test_watch_on_the_empty_key_matches_only_the_zero_byte_key(
    harness: HubHarness,
) -> None:  # case 3, W1
    harness.create(b"")
    harness.put(b"\x00")
    harness.put(b"\x00\x00")
    harness.put(b"a")
    assert harness.taken() == [(0, 1, []), (0, 2, [b"\x00"])]


def test_watch_on_the_empty_key_with_an_open_range_end_matches_all_keys(
    harness: HubHarness,
) -> None:  # W1
    harness.create(b"", b"\x00")
    harness.put(b"\x00")
    harness.put(b"zz")
    assert [keys for _, _, keys in harness.taken()] == [[], [b"\x00"], [b"zz"]]


def test_watch_of_an_empty_range_is_rejected_and_uses_no_watch_id(
    at_revision_6: HubHarness,
) -> None:  # case 4, W2
    at_revision_6.create(b"k", b"k")
    at_revision_6.create(b"z", b"k")
    at_revision_6.create(b"k0")
    first, second, third = at_revision_6.take()
    assert refusal(first) == refusal(second) == (True, True, -1, EMPTY, 6)
    assert third.created and third.watch_id == 0


def test_duplicate_watch_id_is_refused(harness: HubHarness) -> None:  # case 5
    harness.create(b"a", watch_id=100)
    harness.create(b"a", watch_id=100)
    created, refused = harness.take()
    assert created.created and created.watch_id == 100
    assert refusal(refused) == (True, True, -1, DUPLICATE, 1)


def test_client_chosen_watch_ids_do_not_advance_the_automatic_id_counter(
    harness: HubHarness,
) -> None:  # case 6, W3
    for _ in range(4):
        harness.create(b"a")
    harness.create(b"a", watch_id=4)
    harness.create(b"a")
    assert [r.watch_id for r in harness.take()] == [0, 1, 2, 3, 4, 5]


def test_id_of_a_cancelled_watch_can_be_reused(at_revision_6: HubHarness) -> None:  # case 7, W9
    at_revision_6.create(b"k0", watch_id=100)
    at_revision_6.take()
    at_revision_6.cancel(100)
    at_revision_6.cancel(100)
    at_revision_6.cancel(999)
    at_revision_6.create(b"k0", watch_id=100)
    canceled, created = at_revision_6.take()
    assert canceled.canceled and not canceled.created and canceled.cancel_reason == ""
    assert (canceled.watch_id, canceled.header.revision) == (100, 6)
    assert canceled.compact_revision == 0
    assert created.created and created.watch_id == 100


def test_cancelled_watcher_gets_no_more_events(harness: HubHarness) -> None:  # W9
    harness.create(b"a")
    harness.create(b"a", watch_id=5)
    harness.take()
    harness.cancel(0)
    harness.put(b"a")
    assert harness.taken() == [(0, 1, []), (5, 2, [b"a"])]


def test_watch_with_a_future_start_revision_gets_no_earlier_events(
    at_revision_6: HubHarness,
) -> None:  # case 8, W5
    at_revision_6.create(b"k", b"l", start_revision=20)
    for _ in range(15):
        at_revision_6.put(b"k0")
    created, *events = at_revision_6.take()
    assert created.header.revision == 6
    assert [r.events[0].kv.mod_revision for r in events] == [20, 21]


def test_watch_starting_at_the_next_revision_gets_the_next_event(
    at_revision_6: HubHarness,
) -> None:  # case 38
    at_revision_6.create(b"k0", start_revision=7)
    at_revision_6.put(b"k0")
    assert at_revision_6.taken() == [(0, 6, []), (0, 7, [b"k0"])]


def test_watch_starting_at_the_current_revision_receives_the_events_of_that_revision(
    at_revision_6: HubHarness,
) -> None:  # W5
    at_revision_6.create(b"k4", start_revision=6)
    assert at_revision_6.taken() == [(0, 6, []), (0, 6, [b"k4"])]


def test_cancelled_watcher_of_a_future_revision_gets_no_events(harness: HubHarness) -> None:
    harness.create(b"a", start_revision=3)
    harness.cancel(0)
    harness.take()
    harness.put(b"a")
    harness.put(b"a")
    assert harness.take() == []


def test_cancelled_watchers_of_a_distant_revision_are_forgotten(harness: HubHarness) -> None:
    harness.create(b"a", start_revision=3)
    for watch_id in range(1, 100):
        harness.create(b"a", start_revision=10**8)
        harness.cancel(watch_id)
    assert len(harness.hub._future) < 10
    harness.take()
    harness.put(b"a")
    harness.put(b"a")
    assert harness.taken() == [(0, 3, [b"a"])]


def test_watch_from_a_restored_cluster_is_cancelled_by_the_old_one(harness: HubHarness) -> None:
    harness.create(b"a", start_revision=6 * 10**12)
    _, cancelled = harness.take()
    assert (cancelled.canceled, cancelled.compact_revision) == (True, 1)


@pytest.mark.parametrize("start", [10**8, 2**63 - 1])
def test_watch_at_a_revision_that_no_restore_sets_waits(harness: HubHarness, start: int) -> None:
    harness.create(b"a", start_revision=start)
    assert [response.canceled for response in harness.take()] == [False]


def test_negative_start_revision_is_refused(at_revision_6: HubHarness) -> None:  # case 18, W2
    at_revision_6.create(b"k0", start_revision=-1)
    (refused,) = at_revision_6.take()
    assert refusal(refused) == (True, True, -1, COMPACTED, 6)
    assert refused.compact_revision == 0


def test_empty_watch_request_is_ignored(harness: HubHarness) -> None:  # case 29
    harness.stream.request(rpc_pb2.WatchRequest())
    harness.create(b"a")
    assert [r.created for r in harness.take()] == [True]


def test_concurrently_created_watches_get_consecutive_ids(harness: HubHarness) -> None:  # case 39
    for _ in range(5):
        harness.create(b"a")
    assert [(r.created, r.watch_id) for r in harness.take()] == [(True, i) for i in range(5)]


def test_negative_explicit_watch_id_is_accepted(harness: HubHarness) -> None:  # case 40
    harness.create(b"a", watch_id=-5)
    harness.put(b"a")
    created, event = harness.take()
    assert created.watch_id == event.watch_id == -5
    assert event.events[0].kv.key == b"a"


def test_watch_create_request_is_validated_in_a_fixed_order() -> None:  # W2, §6
    checked_ranges = []

    def authorize(key: bytes, end: bytes, is_first: bool) -> str | None:
        checked_ranges.append((key, end))
        return "no"

    hub = new_hub(FakeHistory())
    sink = FakeSink()
    stream = WatchStream(hub, sink, authorize)
    for fields in (
        {"key": b"z", "range_end": b"a", "start_revision": -1},
        {"key": b"z", "range_end": b"a"},
        {"range_end": b"\x00"},
    ):
        request = rpc_pb2.WatchCreateRequest(**fields)  # type: ignore[arg-type]
        stream.request(rpc_pb2.WatchRequest(create_request=request))
    assert [r.cancel_reason for r in sink.read()] == [COMPACTED, "no", "no"]
    assert checked_ranges == [(b"z", b"a"), (b"\x00", b"\x00")]


def test_watch_streams_have_separate_watch_ids_and_end_independently(
    harness: HubHarness,
) -> None:  # W3, W14
    sink = FakeSink()
    other = WatchStream(harness.hub, sink)
    request = rpc_pb2.WatchCreateRequest(key=b"a")
    other.request(rpc_pb2.WatchRequest(create_request=request))
    harness.create(b"a")
    harness.create(b"a", start_revision=90)
    assert harness.hub.watcher_count == 3
    harness.stream.close()
    assert harness.hub.watcher_count == 1
    harness.sink.read()
    harness.put(b"a")
    assert harness.take() == []
    assert [r.watch_id for r in sink.read()] == [0, 0]


def test_fake_watch_output_of_the_tests_implements_the_real_interface() -> None:
    sink: Sink = FakeSink(room=1)
    sink.send(b"")
    assert not sink.writable
