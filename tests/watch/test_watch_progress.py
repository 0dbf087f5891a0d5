"""Progress, on request and by ticks (spec/watch.md W11, W12, §5)."""

from __future__ import annotations

from tests.watch.fakes import HubHarness


def test_progress_request_is_answered_when_all_watchers_are_synced(
    at_revision_6: HubHarness,
) -> None:  # case 25
    at_revision_6.create(b"k0")
    at_revision_6.create(b"k", b"l")
    at_revision_6.take()
    at_revision_6.progress()
    assert at_revision_6.taken() == [(-1, 6, [])]


def test_progress_request_during_replay_is_not_answered(
    at_revision_6: HubHarness,
) -> None:  # case 26
    at_revision_6.create(b"k0")
    at_revision_6.create(b"k", b"l", start_revision=2)
    at_revision_6.progress()
    assert [r.watch_id for r in at_revision_6.take()] == [0, 1, 1]
    at_revision_6.progress()
    assert at_revision_6.taken() == [(-1, 6, [])]


def test_progress_request_without_watchers_is_not_answered(harness: HubHarness) -> None:  # case 27
    harness.progress()
    harness.create(b"a")
    harness.cancel(0)
    harness.progress()
    assert not any(r.watch_id == -1 for r in harness.take())


def test_progress_request_is_not_answered_while_a_watch_starts_at_a_future_revision(
    harness: HubHarness,
) -> None:  # W11
    harness.create(b"a")
    harness.create(b"b", start_revision=2)
    harness.take()
    harness.progress()
    assert harness.take() == []
    harness.put(b"x")
    harness.progress()
    assert harness.taken() == [(-1, 2, [])]


def test_progress_request_is_not_answered_while_a_watcher_waits_on_a_full_send_buffer(
    harness: HubHarness,
) -> None:  # W11, W12
    harness.create(b"a")
    harness.create(b"b")
    harness.take()
    harness.sink.room = 0
    harness.put(b"a")
    harness.sink.room = 10
    harness.progress()
    assert harness.take() == []


def test_watcher_cancelled_by_compaction_does_not_block_progress_responses(
    harness: HubHarness,
) -> None:  # W11
    harness.put(b"a")
    harness.put(b"a")
    harness.history.compact(3)
    harness.create(b"a", start_revision=1)
    harness.progress()
    harness.create(b"a")
    harness.take()
    harness.progress()
    assert harness.taken() == [(-1, 3, [])]


def test_idle_watcher_gets_a_progress_notification_in_every_interval(
    harness: HubHarness,
) -> None:  # cases 22, 24, G2, G3
    harness.create(b"a", progress_notify=True)
    harness.take()
    harness.stream.progress_tick()
    harness.put(b"unrelated")
    harness.stream.progress_tick()
    assert harness.taken() == [(0, 1, []), (0, 2, [])]


def test_periodic_progress_notification_is_skipped_once_after_events(
    harness: HubHarness,
) -> None:  # case 23, G2, G3
    harness.create(b"a", progress_notify=True)
    harness.create(b"b", progress_notify=True)
    harness.create(b"b")
    harness.put(b"a")
    harness.take()
    harness.stream.progress_tick()
    assert harness.taken() == [(1, 2, [])]
    harness.stream.progress_tick()
    assert harness.taken() == [(0, 2, []), (1, 2, [])]


def test_periodic_progress_is_not_sent_to_watchers_that_lag_or_start_at_a_future_revision(
    harness: HubHarness,
) -> None:  # G2, G4
    harness.put(b"a")
    harness.create(b"a", progress_notify=True, start_revision=1)
    harness.create(b"a", progress_notify=True, start_revision=99)
    harness.stream.progress_tick()
    responses = harness.take()
    assert [(r.watch_id, len(r.events)) for r in responses] == [(0, 0), (1, 0), (0, 1)]


def test_no_periodic_progress_goes_to_a_stream_with_a_full_send_buffer(
    harness: HubHarness,
) -> None:  # G4
    harness.create(b"a", progress_notify=True)
    harness.take()
    harness.sink.room = 0
    harness.stream.progress_tick()
    assert harness.take() == []
