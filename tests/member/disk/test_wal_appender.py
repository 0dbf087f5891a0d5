"""Group commit: appends that arrive during a write share the next sync, and the log stays the same
(spec/storage.md §2.3, §5)."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver.member.disk.stats import StorageStats
from kvserver.member.disk.wal_appender import WalAppender
from kvserver.observability.logs import NULL_LOGGER
from kvserver.raft.types import ConfState, Entry, HardState
from kvserver.storage.wal.end_file import EndFile, read_end
from tests.member.fakes import Clock
from tests.storage.wal.logs_for_tests import content, create, disk, entries, open_at, segments
from tests.support.storage.sim_fs import Crash

APPENDS = 40


class ManualThread:
    """Replaces the WAL thread. A job runs when the test calls `run_next`."""

    def __init__(self) -> None:
        self.jobs: deque[tuple[Callable[[], object], Callable[[float], None]]] = deque()

    def submit(self, job: Callable[[], object], done: Callable[[float], None]) -> None:
        self.jobs.append((job, done))

    def run_next(self) -> None:
        job, done = self.jobs.popleft()
        job()
        done(0.0)

    def run_all(self) -> None:
        while self.jobs:
            self.run_next()


class Follower:
    """An appender with a new WAL, and a model of the WAL's contents."""

    def __init__(self) -> None:
        self.fs = disk()
        self.wal = create(self.fs)
        self.wal.record_end_in(EndFile(self.fs, "/member", 0))
        self.fs.calls = 0
        self.fs.trace.clear()
        self.clock = Clock()
        self.thread = ManualThread()
        self.stats = StorageStats()
        runtime: Any = SimpleNamespace(clock=self.clock, log=NULL_LOGGER)
        parts: Any = SimpleNamespace(wal=self.wal, wal_thread=self.thread)
        self.appender = WalAppender(runtime, parts, self.stats)
        self.states: list[tuple[list[Entry], HardState]] = [([], HardState())]
        """The log and the hard state after each record."""
        self.acknowledged = 0
        """The position in `states` up to which the appender has reported a sync."""

    def append(self, hard_state: HardState | None, new_entries: list[Entry]) -> None:
        log, state = self.states[-1]
        for entry in new_entries:
            log = [*log[: entry.index - 1], entry]
            self.states.append((log, state))
        if hard_state is not None:
            self.states.append((log, hard_state))
        done = partial(self._acknowledge, len(self.states) - 1)
        self.appender.append(hard_state, new_entries, done)

    def _acknowledge(self, position: int) -> None:
        assert position >= self.acknowledged
        self.acknowledged = position

    def record_snapshot(self, index: int, term: int) -> None:
        record = self.wal.encode_snapshot(index, term, ConfState(voters=(11,)))
        self.appender.submit(partial(self.wal.write, record), lambda took_seconds: None)

    @property
    def syncs(self) -> int:
        return sum(call.endswith("sync") for call in self.fs.trace)


def workload(follower: Follower, seed: int, *, is_disk_slow: bool = True) -> None:
    """Append entries that fill several segments, with votes, replaced entries and snapshots."""
    rng = random.Random(seed)
    term = 1
    last = 0
    follower.append(HardState(term, 11, 0), [])
    for _ in range(APPENDS):
        event = rng.choices(["entries", "new leader", "snapshot"], [7, 2, 1])[0]
        if event == "new leader":
            term += 1
            last = max(last - rng.randint(0, 3), 0)
            follower.append(HardState(term, rng.choice((11, 12)), 0), [])
        elif event == "snapshot" and last:
            follower.record_snapshot(last, term)
        new_entries = entries(last + 1, last + rng.randint(1, 2), term, rng.choice((20, 200, 700)))
        last = new_entries[-1].index
        follower.append(None, new_entries)
        has_write_ended = rng.random() < 0.3
        if not is_disk_slow:
            follower.thread.run_all()
        elif has_write_ended:
            follower.thread.run_next()
    follower.thread.run_all()


def test_appends_that_arrive_during_a_write_share_one_sync() -> None:
    follower = Follower()
    for index in range(1, 11):
        follower.append(None, entries(index, index))
    follower.thread.run_next()
    assert follower.acknowledged == 1
    follower.append(None, entries(11, 11))
    follower.thread.run_next()
    assert follower.acknowledged == 10
    follower.thread.run_all()
    assert follower.acknowledged == 11
    assert follower.syncs == sum(follower.stats.wal_fsync.counts) == 3
    assert follower.appender.unwritten_bytes == follower.appender.writes_under_way == 0


def test_separate_append_keeps_its_callback_and_that_of_earlier_appends() -> None:
    follower = Follower()
    called: list[str] = []
    for name in ("running", "before"):
        follower.appender.append(HardState(1, 11, 0), [], partial(called.append, name))
    follower.appender.append_separately(HardState(1, 11, 0), [], partial(called.append, "separate"))
    follower.appender.append(HardState(1, 11, 0), [], partial(called.append, "after"))
    follower.thread.run_all()
    assert called == ["running", "before", "separate", "after"]


def test_health_checks_wait_for_the_current_write_and_cause_no_sync() -> None:
    follower = Follower()
    checked: list[int] = []
    for index in range(1, 11):
        follower.append(None, entries(index, index))
        follower.appender.after_current_write(lambda: checked.append(follower.acknowledged))
    follower.thread.run_all()
    assert checked == [1] * 10
    assert follower.syncs == 2


def test_age_of_a_stalled_write_is_not_reset_by_later_appends() -> None:
    follower = Follower()
    for index in range(1, 11):
        follower.append(None, entries(index, index))
        follower.clock.now += 1
    assert follower.appender.write_seconds == 10
    follower.thread.run_next()
    follower.clock.now += 1
    assert follower.appender.write_seconds == 1
    follower.thread.run_next()
    follower.clock.now += 1
    assert follower.appender.write_seconds == 0


@pytest.mark.parametrize("seed", range(10))
def test_joined_writes_leave_the_same_files_as_separate_writes(seed: int) -> None:
    slow = Follower()
    fast = Follower()
    workload(slow, seed)
    workload(fast, seed, is_disk_slow=False)
    assert slow.syncs < fast.syncs
    assert len(segments(slow.fs)) > 2
    assert segments(slow.fs) == segments(fast.fs)
    for name in segments(slow.fs):
        assert content(slow.fs, name) == content(fast.fs, name)
    assert read_end(slow.fs, "/member") == read_end(fast.fs, "/member")


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(8))
def test_power_failure_at_any_point_leaves_a_prefix_with_all_acknowledged_records(
    seed: int,
) -> None:
    complete = Follower()
    workload(complete, seed)
    for crash_at in range(1, complete.fs.calls + 1):
        follower = Follower()
        follower.fs.crash_at = crash_at
        with pytest.raises(Crash):
            workload(follower, seed)
        for kept in ("none", "all", 2 * crash_at, 2 * crash_at + 1):
            fs = follower.fs.crash(kept)
            found = open_at(fs).read_all(read_end(fs, "/member"))
            assert (found.entries, found.hard_state) in follower.states[follower.acknowledged :]
