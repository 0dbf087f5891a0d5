"""The times of revisions, the head, and the reasons to end a series."""

from __future__ import annotations

import threading
from dataclasses import replace
from time import monotonic
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.backup import recording as module
from kvserver.backup.leases import LeaseReader, known
from kvserver.backup.progress import Progress
from kvserver.backup.recording import Recording, Sample
from kvserver.backup.source import follow
from kvserver.platform.clock import SystemClock
from kvserver.proto import rpc_pb2
from tests.backup.helpers import SECONDS_MAX, put


def sample(revision: int, time: float) -> Sample:
    return Sample(cluster_id=1, term=3, revision=revision, asked=time, answered=time + 0.5)


def add_sample(recording: Recording, sample: Sample) -> None:
    recording.observe(sample)
    recording.add_sample(sample)


def end_of(recording: Recording) -> tuple[int, float]:
    return recording.head().revision, recording.head().time


@pytest.fixture
def recording() -> Recording:
    return Recording(sample(5, 100), 10, LeaseReader())


def test_revision_gets_the_time_when_the_watch_or_a_sample_first_saw_it(recording: Recording):
    recording.add_revision([put(6)], 100.75)
    add_sample(recording, sample(8, 101))
    add_sample(recording, sample(8, 102))
    add_sample(recording, sample(9, 103))
    for number in (7, 8, 9, 10):
        recording.add_revision([put(number)], 500)
    times = [revision.time_ms for revision in recording.batch()]
    assert times == [100_750, 101_500, 101_500, 103_500, 500_000]


def test_head_claims_a_time_only_when_its_revision_is_stored(recording: Recording) -> None:
    add_sample(recording, sample(5, 101))
    add_sample(recording, sample(7, 102))
    recording.add_revision([put(6)], 102)
    assert end_of(recording) == (5, 101)
    recording.mark_stored(recording.batch())
    assert end_of(recording) == (6, 101)
    recording.add_revision([put(7)], 103)
    recording.mark_stored(recording.batch())
    assert end_of(recording) == (7, 102)


def test_head_follows_samples_of_a_revision_that_was_stored_first(recording: Recording) -> None:
    recording.add_revision([put(6)], 101)
    recording.mark_stored(recording.batch())
    add_sample(recording, sample(6, 102))
    assert end_of(recording) == (6, 102)


@pytest.mark.integration
@given(st.lists(st.sampled_from(["write", "watch", "sample", "store"]), max_size=40))
def test_head_and_times_are_true_in_any_order_of_steps(steps: list[str]) -> None:
    recording = Recording(sample(5, 0), 1000, LeaseReader())
    written, sampled, stored = {5: 0}, {0: 5}, []
    for now, step in enumerate([*steps, "store"], 1):
        if step == "write":
            written[max(written) + 1] = now
        elif step == "watch" and recording.received < max(written):
            recording.add_revision([put(recording.received + 1)], now)
        elif step == "sample":
            sampled[now] = max(written)
            add_sample(recording, sample(max(written), now))
        elif step == "store":
            stored += (batch := recording.batch())
            recording.mark_stored(batch)
        head = recording.head()
        assert head.time == max(time for time in sampled if sampled[time] <= head.revision)
    assert [revision.number for revision in stored] == list(range(6, recording.received + 1))
    for revision in stored:
        seen = min((time + 0.5 for time in sampled if sampled[time] >= revision.number), default=99)
        assert written[revision.number] <= revision.time_ms / 1000 <= seen


def test_reused_lease_gets_the_longer_ttl() -> None:
    assert known([{1: 3000, 2: 0}, {1: 5, 2: 7, 3: None}, {2: 0, 4: -1}]) == {1: 3000, 2: 7}
    assert known([{1: 5}, {1: 3000}]) == {1: 3000}


@pytest.mark.parametrize(("revision", "ttl", "result"), [(8, 5, None), (9, 0, 0), (9, 5, 5)])
def test_ttl_counts_only_from_a_member_that_has_the_revision(revision: int, ttl: int, result):
    answer = rpc_pb2.LeaseTimeToLiveResponse(header={"revision": revision}, grantedTTL=ttl)
    ttls = (reader := LeaseReader()).request([1], 9)
    reader.read_some(lambda _: answer)
    assert ttls == {1: result}
    reader.give_up()
    assert (ttls, known([ttls])) == ({1: result or 0}, {1: result} if result else {})


@pytest.mark.parametrize(
    ("second", "reason"),
    [
        (sample(6, 110), "wasn't observed for 10 s"),
        (sample(5, 110), "wasn't observed for 10 s"),
        (sample(4, 101), "has gone back"),
        (replace(sample(5, 101), term=2), "has gone back"),
        (replace(sample(9, 101), surplus_max=-1), "has gone back"),
        (replace(sample(5, 101), cluster_id=2), "another cluster"),
        (sample(5, 90), "clock was set"),
        (replace(sample(5, 3700), clock_offset=3600), "clock was set"),
    ],
)
def test_doubtful_sample_ends_the_series(recording: Recording, second: Sample, reason: str):
    add_sample(recording, second)
    add_sample(recording, sample(5, 102))
    assert reason in recording.end_reason
    assert end_of(recording) == (5, 100)


@pytest.mark.parametrize(("chunks", "goes_on"), [((108, 116, 124), True), ((108, 119, 124), False)])
def test_steady_download_counts_as_observation(recording: Recording, chunks, goes_on: bool) -> None:
    for time in chunks:
        recording.note_data(time)
    assert recording.observe(sample(6, 130)) == goes_on
    assert end_of(recording) == (5, 100)


def test_steady_watch_counts_as_observation(recording: Recording) -> None:
    def responses():
        for clock.now in (108, 116, 124):
            yield rpc_pb2.WatchResponse(events=[put(6)], fragment=True)

    clock = SimpleNamespace(wall=lambda: clock.now)
    follow(responses(), recording, clock, lambda: None)
    assert recording.observe(sample(6, 130))


def test_cluster_that_is_not_sampled_counts_as_failure() -> None:
    progress = Progress(SystemClock(), unobserved_seconds_max=10)
    assert not progress.error
    progress.sampled = monotonic() - 11
    assert "hasn't been read" in progress.error


def test_repeated_revision_must_have_the_same_content(recording: Recording) -> None:
    for event in (put(5), put(6), put(6)):
        recording.add_revision([event], 101)
    assert not recording.ended.is_set()
    recording.add_revision([put(6, "other")], 102)
    recording.add_revision([put(7, "other")], 102)
    assert recording.end_reason == "revision 6 is no longer the one that was recorded"
    assert [revision.number for revision in recording.batch()] == [6]


def test_skipped_revision_ends_the_series(recording: Recording) -> None:
    recording.add_revision([put(7)], 101)
    assert (recording.end_reason, recording.batch()) == ("revision 6 is no longer available", [])


def test_revision_whose_last_fragment_is_missing_is_not_recorded(recording: Recording) -> None:
    first = rpc_pb2.WatchResponse(events=[put(6), put(7, "a")], fragment=True)
    follow([first], recording, SystemClock(), lambda: None)
    assert recording.received == 6
    follow(
        [first, rpc_pb2.WatchResponse(events=[put(7, "b")])], recording, SystemClock(), lambda: None
    )
    events = rpc_pb2.WatchResponse.FromString(recording.batch()[-1].events).events
    assert list(events) == [put(7, "a"), put(7, "b")]


def test_watch_waits_while_too_much_is_pending() -> None:
    recording = Recording(sample(5, 100), 10, LeaseReader(), pending_bytes_max=1)
    recording.add_revision([put(6)], 101)
    watch = threading.Thread(target=recording.add_revision, args=([put(7)], 102))
    watch.start()
    watch.join(0.1)
    assert recording.received == 6
    recording.mark_stored(recording.batch())
    watch.join(SECONDS_MAX)
    assert recording.received == 7


def test_number_of_waiting_samples_is_limited(recording: Recording, monkeypatch) -> None:
    monkeypatch.setattr(module, "SAMPLES_MAX", 3)
    for number in (6, 7, 8):
        add_sample(recording, sample(number, 95 + number))
    assert recording.end_reason == "the target was unavailable for too long"
