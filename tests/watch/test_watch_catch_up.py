"""Replay, slow streams, compaction, snapshot install (spec/watch.md §2 V5, §4, M4)."""

from __future__ import annotations

import weakref
from copy import copy

import pytest

from kvserver.errors import FatalError
from kvserver.limits import WorkLimits
from kvserver.proto import rpc_pb2
from kvserver.watch.stream import WatchStream
from tests.watch.fakes import FakeSink, HubHarness


def revisions(responses: list[rpc_pb2.WatchResponse]) -> list[int]:
    return [e.kv.mod_revision for r in responses for e in r.events]


@pytest.mark.integration
def test_history_replay_is_sent_in_batches_of_a_thousand_revisions(
    harness: HubHarness,
) -> None:  # case 20, V5
    for _ in range(2500):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    _, *batches = harness.take()
    assert [len(r.events) for r in batches] == [1000, 1000, 500]
    assert {r.header.revision for r in batches} == {2501}
    assert revisions(batches) == list(range(2, 2502))


def test_replay_batches_never_split_a_revision(harness: HubHarness) -> None:  # case 21
    for _ in range(1100):
        harness.put(b"a", b"b", b"c")
    harness.create(b"", b"\x00", start_revision=1)
    _, *batches = harness.take()
    assert [len(r.events) for r in batches] == [3000, 300]


@pytest.mark.integration
def test_catch_up_step_does_a_bounded_amount_of_work(harness: HubHarness) -> None:
    for _ in range(5000):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    steps = 1
    while harness.hub.step():
        steps += 1
    assert steps >= 5000 // WorkLimits().watch_step_microseconds
    assert not harness.hub.has_work
    assert revisions(harness.take()) == list(range(2, 5002))


@pytest.mark.integration
def test_new_watcher_can_join_only_while_its_first_batch_is_read() -> None:
    harness = HubHarness(limits=WorkLimits(batch_events_max=1000))
    for _ in range(5000):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    harness.hub.step()
    assert harness.hub.is_reading_from(1) and not harness.hub.is_reading_from(4000)
    while not revisions(harness.sink.read()):
        harness.hub.step()
    harness.hub.step()
    assert not harness.hub.is_reading_from(1)


def test_response_that_ends_early_claims_no_later_revision() -> None:
    """etcd's gRPC proxy would add the watch to a live one, and drop the events in between."""
    harness = HubHarness(limits=WorkLimits(batch_events_max=1))
    for _ in range(900):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    _, *batches = harness.take()
    assert len(batches) > 1
    assert all(r.header.revision == r.events[-1].kv.mod_revision for r in batches)


@pytest.mark.integration
def test_batch_limit_counts_only_revisions_of_the_watched_range(harness: HubHarness) -> None:  # V5
    for number in range(3000):
        harness.put(b"a" if number % 2 else b"b")
    harness.create(b"a", start_revision=1)
    harness.create(b"b", b"c", start_revision=1, filters=[rpc_pb2.WatchCreateRequest.NODELETE])
    responses = harness.take()
    for watch_id in (0, 1):
        of_watcher = [r for r in responses if r.watch_id == watch_id]
        assert [len(r.events) for r in of_watcher] == [0, 1000, 500]


@pytest.mark.integration
def test_history_longer_than_a_batch_is_replayed_completely() -> None:
    harness = HubHarness(limits=WorkLimits(batch_events_max=1500))
    for _ in range(4000):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    _, *batches = harness.take()
    assert [len(r.events) for r in batches] == [1000, 507, 1000, 507, 986]
    assert revisions(batches) == list(range(2, 4002))


def test_large_records_make_a_history_batch_end_early() -> None:
    harness = HubHarness(limits=WorkLimits(batch_bytes_max=25_000))
    for _ in range(600):
        harness.put(b"a", value=b"x" * 100)
    harness.create(b"a", start_revision=1)
    _, *batches = harness.take()
    assert [len(r.events) for r in batches] == [257, 257, 86]


@pytest.mark.integration
def test_revision_with_many_events_is_read_in_steps_and_sent_in_one_response(
    harness: HubHarness,
) -> None:  # V4
    keys = [b"k%04d" % number for number in range(5000)]
    harness.put(b"k")
    harness.put(*keys)
    harness.put(b"k")
    harness.create(b"k", b"l", start_revision=1)
    while harness.hub.step():
        assert sum(harness.history.read_limits) < 1000
        harness.history.read_limits.clear()
    assert [found for _, _, found in harness.taken()] == [[], [b"k"], keys, [b"k"]]
    assert harness.hub.events_sent == 5002


def test_deletion_of_many_keys_delays_only_streams_that_watch_them(harness: HubHarness) -> None:
    harness.put(b"a", b"c")
    harness.create(b"b", b"c")
    harness.take()
    harness.history.commit((b"a", None), (b"c", None))
    harness.hub.notify_deletion([[b"a", b"c"]], copy(harness.history))
    harness.put(b"b")
    assert revisions(harness.sink.read()) == [4]


def test_compaction_after_a_mass_deletion_cancels_no_watcher_whose_send_buffer_is_full(
    harness: HubHarness,
) -> None:
    harness.put(b"a", b"b")
    harness.create(b"a", b"z")
    harness.take()
    harness.sink.room = 1
    harness.history.commit((b"a", None), (b"b", None))
    harness.hub.notify_deletion([[b"a", b"b"]], copy(harness.history))
    harness.put(b"c")
    harness.put(b"d")
    harness.history.compact(5)
    for revision, keys in ((3, [b"a", b"b"]), (4, [b"c"]), (5, [b"d"])):
        assert harness.taken() == [(0, revision, keys)]
        harness.stream.resume()


@pytest.mark.integration
def test_small_deletion_does_not_wait_for_another_streams_mass_deletion(
    harness: HubHarness,
) -> None:
    many = [b"k%04d" % number for number in range(5000)]
    harness.put(b"a", *many)
    other = WatchStream(harness.hub, FakeSink())
    other.request(rpc_pb2.WatchRequest(create_request={"key": b"k", "range_end": b"l"}))
    harness.create(b"a")
    for keys in (many, [b"a"]):
        harness.history.commit(*((key, None) for key in keys))
        harness.hub.notify_deletion([keys], copy(harness.history))
    for _ in range(5):
        harness.hub.step()
    assert revisions(harness.sink.read()) == [4]
    assert other.state.sink is not other.state.output
    queue = weakref.ref(other.state.sink)
    other.close()
    assert queue() is None


@pytest.mark.integration
def test_watcher_catches_up_under_heavy_writes(harness: HubHarness) -> None:
    keys = [b"%d" % number for number in range(100)]
    harness.create(b"a", start_revision=1)
    for _ in range(20):
        for _ in range(10):
            harness.put(*keys)
        harness.hub.step()
    assert harness.hub.slow_watcher_count == 0


@pytest.mark.integration
def test_many_watchers_of_a_busy_range_catch_up_under_heavy_writes(harness: HubHarness) -> None:
    for _ in range(600):
        harness.create(b"a", b"b", start_revision=1)
    for _ in range(30):
        harness.put(*[b"a%d" % number for number in range(50)])
        harness.hub.step()
        harness.sink.queue.clear()
    assert harness.hub.slow_watcher_count == 0


@pytest.mark.integration
def test_watcher_from_a_recent_revision_does_not_wait_for_long_replays() -> None:
    harness = HubHarness(limits=WorkLimits(batch_events_max=200))
    for _ in range(4000):
        harness.put(b"a")
    harness.put(b"lock")
    for start in range(1, 2000, 100):
        harness.create(b"b", start_revision=start)
    harness.hub.step()
    harness.create(b"lock", start_revision=4002)
    for _ in range(3):
        harness.hub.step()
    assert revisions(harness.sink.read()) == [4002]


@pytest.mark.integration
def test_history_is_not_read_twice_for_a_slow_watcher(harness: HubHarness) -> None:
    for _ in range(4000):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    harness.sink.room = 1
    seen: list[int] = []
    for _ in range(6):
        seen += revisions(harness.take())
        harness.stream.resume()
    assert seen == list(range(2, 4002))
    assert sum(harness.history.read_limits) < 4600


def test_large_history_records_are_read_a_few_at_a_time(harness: HubHarness) -> None:
    for _ in range(60):
        harness.put(b"a", value=b"x" * 100_000)
    harness.create(b"a", start_revision=1)
    _, *replay = harness.take()
    assert [len(r.events) for r in replay] == [39, 21], "within the 4 MiB that clients accept"
    assert max(harness.history.read_limits[1:]) <= 8
    assert harness.history.read_limits[-1] == 1


@pytest.mark.integration
def test_one_read_of_the_history_serves_many_watchers(harness: HubHarness) -> None:
    for _ in range(500):
        harness.put(b"a", b"b")
    for number in range(300):
        harness.create((b"a", b"b", b"c")[number % 3], start_revision=1)
    harness.create(b"a", b"c", start_revision=100)
    harness.history.read_limits.clear()
    responses = harness.take()
    assert len(harness.history.read_limits) <= 6
    assert sum(len(r.events) for r in responses) == 200 * 500 + 2 * 402


@pytest.mark.integration
@pytest.mark.parametrize("order", [1, -1])
def test_watchers_with_different_start_revisions_share_a_pass_over_the_history(order: int) -> None:
    harness = HubHarness(limits=WorkLimits(batch_events_max=200, recent_revisions_max=20))
    for _ in range(4000):
        harness.put(b"a")
    harness.put(b"b")
    for start in range(1, 4000, 40)[::order]:
        harness.create(b"b", start_revision=start)
    assert revisions(harness.take()) == [4002] * 100
    assert sum(harness.history.read_limits) < 3 * 4000


def test_response_header_has_no_revision_that_was_written_after_its_events_were_read() -> (
    None
):  # V5, also when watchers share what was encoded
    harness = HubHarness(limits=WorkLimits(watch_step_microseconds=1))
    for _ in range(10):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    harness.create(b"a", start_revision=1)
    harness.sink.read()
    while len(harness.sink.queue) < 1:
        harness.hub.step()
    harness.put(b"b")
    first, second = harness.take()
    assert (first.header.revision, second.header.revision) == (11, 11)
    assert first.events == second.events


@pytest.mark.parametrize("work", [1, 600, 3000])
def test_events_written_during_a_history_replay_are_sent_after_the_replayed_events(
    work: int,
) -> None:  # V8: also between reading a slice and sending it
    harness = HubHarness(limits=WorkLimits(watch_step_microseconds=work))
    for _ in range(1500):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    for _ in range(60):
        harness.hub.step()
        harness.put(b"a")
    harness.settle()
    harness.put(b"a")
    seen = revisions(harness.take())
    assert seen == list(range(2, harness.history.revision + 1))


@pytest.mark.integration
def test_new_watchers_do_not_keep_older_watchers_from_catching_up(harness: HubHarness) -> None:
    for _ in range(2000):
        harness.put(b"a")
    harness.create(b"a", start_revision=1, watch_id=7)
    for _ in range(40):  # new watchers keep starting from the first revision
        harness.create(b"a", start_revision=1)
        harness.hub.step()
    assert revisions([r for r in harness.sink.read() if r.watch_id == 7])[-1] == 2001


@pytest.mark.parametrize("steps_before", [0, 7, 25])
def test_stream_of_new_watchers_at_most_doubles_the_reads_that_a_replay_waits_for(steps_before):
    limits = WorkLimits(batch_events_max=100, recent_revisions_max=300, watch_step_microseconds=400)
    harness = HubHarness(limits=limits)
    for _ in range(2000):
        harness.put(b"a")
    harness.put(b"b")

    def reads_for_replay(is_disturbed: bool) -> int:
        harness.history.read_limits.clear()
        harness.create(b"b", start_revision=1)
        while not revisions(harness.sink.read()):
            if is_disturbed:
                harness.create(b"other", start_revision=1)
            harness.hub.step()
        return len(harness.history.read_limits)

    alone = reads_for_replay(False)
    for _ in range(steps_before):
        harness.create(b"other", start_revision=1)
        harness.hub.step()
    assert reads_for_replay(True) <= 2 * alone


def test_watcher_of_a_slow_stream_catches_up_from_the_store(harness: HubHarness) -> None:  # D1
    harness.create(b"a")
    harness.take()
    harness.sink.room = 2
    for _ in range(50):
        harness.put(b"a")
    assert len(harness.sink.queue) == 2
    assert harness.hub.slow_watcher_count == 1
    assert not harness.hub.has_work, "a parked watcher waits for its sink"
    first = harness.take()
    harness.stream.resume()
    rest = harness.take()
    assert revisions(first + rest) == list(range(2, 52))
    assert harness.hub.slow_watcher_count == 0
    harness.put(b"a")
    assert revisions(harness.take()) == [52]


def test_slow_watch_stream_does_not_delay_other_streams(harness: HubHarness) -> None:  # D2
    harness.create(b"a")
    fast = FakeSink()
    other = WatchStream(harness.hub, fast)
    request = rpc_pb2.WatchCreateRequest(key=b"a")
    other.request(rpc_pb2.WatchRequest(create_request=request))
    harness.sink.room = 0
    for _ in range(20):
        harness.put(b"a")
    assert revisions(fast.read()) == list(range(2, 22))


@pytest.mark.integration
def test_replay_resumes_after_the_send_buffer_was_full(harness: HubHarness) -> None:  # D1
    for _ in range(3500):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    harness.sink.room = 2
    seen: list[int] = []
    for _ in range(10):
        harness.settle()
        assert len(harness.sink.queue) <= 2
        seen += revisions(harness.sink.read())
        harness.stream.resume()
    assert seen == list(range(2, 3502))


def test_watcher_with_a_full_send_buffer_can_be_cancelled(harness: HubHarness) -> None:
    harness.create(b"a")
    harness.sink.room = 1
    harness.put(b"a")
    harness.cancel(0)
    harness.stream.resume()
    created, canceled = harness.take()
    assert created.created and canceled.canceled
    assert harness.hub.slow_watcher_count == 0


def test_watch_may_start_at_the_compact_revision(harness: HubHarness) -> None:  # case 14, W5, N2
    for key in (b"h", b"h", b"h"):
        harness.put(key)
    harness.commit((b"h", None))
    harness.history.compact(3)
    harness.create(b"h", start_revision=3, prev_kv=True)
    _, replay = harness.take()
    at_compact, after, deleted = replay.events
    assert [e.kv.mod_revision for e in replay.events] == [3, 4, 5]
    assert not at_compact.HasField("prev_kv")
    assert after.prev_kv.mod_revision == 3
    assert deleted.prev_kv.mod_revision == 4


def test_watch_starting_before_the_compact_revision_is_cancelled(
    harness: HubHarness,
) -> None:  # case 15, D3, W5
    for _ in range(15):
        harness.put(b"h")
    harness.history.compact(14)
    harness.create(b"h", start_revision=13)
    harness.create(b"h", start_revision=1)
    for _ in range(2):
        created, canceled = harness.sink.read(2)
        assert created.created and created.header.revision == 16
        assert canceled.canceled and not canceled.created and not canceled.events
        assert canceled.watch_id == created.watch_id
        assert canceled.compact_revision == 14 and canceled.cancel_reason == ""
        header = canceled.header
        assert (header.revision, header.cluster_id, header.raft_term) == (0, 7, 3)
    harness.put(b"h")
    assert harness.take() == []


def test_id_of_a_compacted_watcher_stays_taken_until_the_client_cancels_it(
    harness: HubHarness,
) -> None:  # case 16, W10
    harness.put(b"h")
    harness.put(b"h")
    harness.history.compact(3)
    harness.create(b"h", start_revision=2, watch_id=8)
    harness.create(b"h", watch_id=8)
    harness.cancel(8)
    _, compacted, duplicate, canceled = harness.take()
    assert compacted.compact_revision == 3
    assert duplicate.cancel_reason.startswith("mvcc: duplicate watch ID")
    assert canceled.canceled and canceled.header.revision == 3
    assert canceled.compact_revision == 0


def test_watcher_receives_a_deletion_made_at_the_compact_revision(
    harness: HubHarness,
) -> None:  # case 17, D5
    harness.put(b"h")
    harness.commit((b"h", None))
    harness.history.compact(3)
    harness.create(b"h", start_revision=3)
    assert harness.taken() == [(0, 3, []), (0, 3, [b"h"])]


def test_up_to_date_watcher_survives_a_compaction(harness: HubHarness) -> None:  # D4
    harness.create(b"a")
    harness.put(b"a")
    harness.history.compact(2)
    harness.put(b"a")
    assert revisions(harness.take()) == [2, 3]


def test_compaction_cancels_a_watcher_that_fell_behind_on_a_full_send_buffer(
    harness: HubHarness,
) -> None:  # D1, D3
    harness.create(b"a")
    harness.take()
    harness.sink.room = 1
    for _ in range(5):
        harness.put(b"a")
    harness.history.compact(5)
    assert revisions(harness.take()) == [2]
    harness.stream.resume()
    (canceled,) = harness.take()
    assert canceled.canceled and canceled.compact_revision == 5
    assert canceled.header.revision == 0


def test_compaction_during_a_replay_cancels_the_watcher() -> None:  # D3
    harness = HubHarness(limits=WorkLimits(watch_step_microseconds=1))
    for _ in range(3000):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    while not harness.sink.queue or len(harness.sink.queue) < 2:
        harness.hub.step()
    harness.history.compact(2500)
    _, *batches, canceled = harness.take()
    assert canceled.compact_revision == 2500
    assert revisions(batches) == list(range(2, revisions(batches)[-1] + 1))
    assert revisions(batches)[-1] < 2500


@pytest.mark.parametrize("steps", range(12))
def test_replay_does_not_read_history_that_is_compacted_in_the_middle_of_a_batch(
    steps: int,
) -> None:  # D3; the fake history fails on reads of compacted revisions
    harness = HubHarness(limits=WorkLimits(watch_step_microseconds=1))
    for _ in range(900):
        harness.put(b"a")
    harness.create(b"a", start_revision=1)
    harness.create(b"a", start_revision=800)
    for _ in range(steps):
        harness.hub.step()
    harness.history.compact(700)
    responses = harness.take()
    first, second = ([r for r in responses if r.watch_id == i] for i in (0, 1))
    assert revisions(second) == list(range(800, 902))
    assert revisions(first) == list(range(2, 902)) or first[-1].compact_revision == 700


def test_watchers_continue_after_the_member_installs_a_snapshot(harness: HubHarness) -> None:  # M4
    harness.create(b"a")
    harness.create(b"a", start_revision=5)
    harness.create(b"a", start_revision=9)
    harness.create(b"b", b"c", prev_kv=True)
    harness.put(b"a")
    harness.take()
    for key in (b"a", b"b", b"a", b"a"):  # written elsewhere: revisions 3 to 6
        harness.history.commit((key, b"v"))
    harness.hub.history_replaced()
    assert harness.hub.has_work
    got: dict[int, list[int]] = {0: [], 1: [], 2: [], 3: []}
    for _ in range(4):
        for response in harness.take():
            got[response.watch_id] += revisions([response])
        harness.put(b"a")
    assert got == {0: [3, 5, 6, 7, 8, 9], 1: [5, 6, 7, 8, 9], 2: [9], 3: [4]}


def test_installing_a_snapshot_cancels_watchers_that_are_behind_its_compact_revision(
    harness: HubHarness,
) -> None:  # M4
    harness.create(b"a")
    harness.create(b"b", start_revision=20)
    harness.put(b"a")
    harness.take()
    for _ in range(6):
        harness.history.commit((b"a", b"v"))
    harness.history.compact(6)
    harness.hub.history_replaced()
    (canceled,) = harness.take()
    assert (canceled.watch_id, canceled.compact_revision) == (0, 6)
    assert harness.hub.slow_watcher_count == 1, "the future watcher survives"


def test_watcher_continues_after_a_snapshot_without_new_revisions(harness: HubHarness) -> None:
    harness.create(b"a")
    harness.take()
    harness.hub.history_replaced()
    harness.settle()
    harness.put(b"a")
    assert revisions(harness.take()) == [2]


def test_installing_a_snapshot_with_an_older_revision_stops_the_member(harness: HubHarness) -> None:
    harness.put(b"a")
    harness.history.revision -= 1
    with pytest.raises(FatalError, match="takes the revision back from 2 to 1"):
        harness.hub.history_replaced()


def test_revision_that_matches_very_many_ranges_is_sent_in_steps() -> None:
    harness = HubHarness(limits=WorkLimits(matches_max=3))
    harness.create(b"a", b"y")
    harness.create(b"a", b"z")
    harness.take()
    harness.put(b"b", b"a")
    harness.put(b"c")
    assert not harness.sink.read()
    harness.settle()
    assert harness.taken() == [(0, 3, [b"b", b"a", b"c"]), (1, 3, [b"b", b"a", b"c"])]


def test_response_with_large_previous_values_ends_early_between_revisions(
    harness: HubHarness,
) -> None:
    keys = [b"%02d" % number for number in range(12)]
    for key in keys:
        harness.put(key, value=bytes(350_000))
    for first in range(0, 12, 2):
        harness.commit(*((key, None) for key in keys[first : first + 2]))
    harness.create(b"0", b"9", start_revision=14, prev_kv=True)
    harness.settle()
    assert [found for _, _, found in harness.taken()] == [[], keys[:10], keys[10:]]


@pytest.mark.parametrize("key_count", [1, 20])
def test_revision_for_many_streams_is_sent_in_steps_without_copies(
    monkeypatch: pytest.MonkeyPatch, key_count: int
) -> None:
    sent: list[list[bytes]] = []
    monkeypatch.setattr(FakeSink, "send_parts", lambda sink, parts: sent.append(parts))
    harness = HubHarness(limits=WorkLimits(sent_bytes_max=50_000))
    for _ in range(10):
        harness.create(b"k", b"l")
    harness.put(*[b"k%d" % n for n in range(key_count)], value=bytes(20_000 // key_count))
    assert len(sent) == 3
    harness.settle()
    responses = [rpc_pb2.WatchResponse.FromString(b"".join(parts)) for parts in sent]
    assert sorted((r.watch_id, len(r.events)) for r in responses) == [
        (watch_id, key_count) for watch_id in range(10)
    ]
    assert len({id(content) for _, content in sent}) == 2  # one live, and one from the store
    assert harness.hub.slow_watcher_count == 0
