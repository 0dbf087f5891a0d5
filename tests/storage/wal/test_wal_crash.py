"""Every crash point of the log (spec/storage.md §5).

A workload runs on the simulated disk, and the power fails during its k-th modifying file operation,
for every k. Whatever the disk kept, the log must open, no acknowledged entry may be lost, nothing
may be read that wasn't written, and appending must continue.
"""

from __future__ import annotations

import contextlib
import errno
from dataclasses import dataclass, field

import pytest

from kvserver.raft.types import ConfState, Entry, HardState, Snapshot
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.snap.starting_point import open_starting_point
from kvserver.storage.wal.errors import WalError, WalWriteFailed
from kvserver.storage.wal.segment import has_segments, purge_segments
from kvserver.storage.wal.wal import Wal
from tests.storage.wal.logs_for_tests import (
    DIRECTORY,
    METADATA,
    SEGMENT_BYTES,
    disk,
    entries,
    open_at,
)
from tests.support.storage.sim_fs import Crash, SimFs

SNAP = "/member/snap"
SEEDS = ("none", "all", *range(1, 11))


@dataclass
class Acknowledged:
    """What must be there after a crash, and what may be there."""

    is_created: bool = False
    entries: list[Entry] = field(default_factory=list)
    begun: list[Entry] = field(default_factory=list)
    state: HardState = field(default_factory=HardState)
    snapshot: int = 0


def workload(fs: SimFs, done: Acknowledged) -> None:
    """Create, append synced and unsynced, cut twice, snapshot, release, purge."""
    fs.make_dir(SNAP)
    wal = Wal.create(fs, DIRECTORY, METADATA, segment_bytes=SEGMENT_BYTES)
    snapshotter = Snapshotter(fs, SNAP)
    done.is_created = True
    index = 0
    for turn in range(1, 9):
        batch = entries(index + 1, index + 2 + turn % 3, size=900 if turn % 4 == 0 else 250)
        index = batch[-1].index
        done.begun = [*done.entries, *batch]
        state = HardState(turn, 11, index - 1)
        wal.write(wal.encode(state, batch, True))
        done.entries, done.state = done.begun, state
        wal.write(wal.encode(HardState(turn, 11, index), [], False))
        if turn % 3 == 0:
            conf_state = ConfState(voters=(11,))
            snapshotter.save(Snapshot(index, turn, conf_state, b"{}"))
            wal.save_snapshot(index, turn, conf_state)
            done.state = HardState(turn, 11, index)  # durable through the same sync
            done.snapshot = index
            wal.release_to(index)
            purge_segments(fs, DIRECTORY, 1)
            snapshotter.purge(1)
    wal.close()


def calls_of_workload() -> int:
    fs = disk()
    workload(fs, Acknowledged())
    return fs.calls


CALLS = calls_of_workload()


def recovered(fs: SimFs, done: Acknowledged) -> Wal | None:
    """Open the log as a member does, and compare it with what was acknowledged."""
    if not has_segments(fs, DIRECTORY):
        assert not done.is_created, "the log is gone"
        return None
    start = open_starting_point(fs, DIRECTORY, Snapshotter(fs, SNAP), segment_bytes=SEGMENT_BYTES)
    base = start.snapshot.index if start.snapshot else 0
    assert base >= done.snapshot
    found = start.contents.entries
    expected = done.begun[base:] if done.begun else done.entries[base:]
    assert found == expected[: len(found)], "nothing that was not written"
    assert base + len(found) >= len(done.entries), "nothing acknowledged is lost"
    state = start.contents.hard_state
    assert (state.term, state.commit) >= (done.state.term, done.state.commit)
    return start.wal


@pytest.mark.integration
@pytest.mark.parametrize("seed", SEEDS)
def test_crash_at_any_point_loses_no_acknowledged_entry(seed: int | str) -> None:
    for crash_at in range(1, CALLS + 1):
        fs, done = disk(crash_at=crash_at), Acknowledged()
        with pytest.raises(Crash):
            workload(fs, done)
        after = fs.crash(f"{seed}" if isinstance(seed, str) else seed * 1000 + crash_at)
        if not after.exists(SNAP):
            after.make_dir(SNAP)
        wal = recovered(after, done)
        if wal is not None:
            check_appending_continues(after, wal)


def check_appending_continues(fs: SimFs, wal: Wal) -> None:
    """Append to a recovered log until a new segment starts, and check that it can be read back."""
    first = wal.last_index + 1
    more = entries(first, first + 30, term=9)
    for log_entry in more:
        wal.save(HardState(9, 11, log_entry.index - 1), [log_entry])
    wal.close()
    start = open_starting_point(fs, DIRECTORY, Snapshotter(fs, SNAP), segment_bytes=SEGMENT_BYTES)
    assert start.contents.entries[-len(more) :] == more
    start.wal.close()


@pytest.mark.parametrize("seed", [5, 6])
def test_wal_recovers_from_a_crash_during_recovery(seed: int) -> None:
    for crash_at in range(20, CALLS + 1, 7):
        fs, done = disk(crash_at=crash_at), Acknowledged()
        with pytest.raises(Crash):
            workload(fs, done)
        once = fs.crash(seed * 1000 + crash_at)
        for second in range(1, 12):
            again = once.crash("none")
            again.crash_at = second
            try:
                wal = recovered(again, done)
            except Crash:
                recovered(again.crash(seed + second), done)
                continue
            assert wal is not None
            break


@pytest.mark.integration
@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_io_error_at_any_point_loses_no_acknowledged_entry(number: int) -> None:
    """A failed call stops the log, unless it only preallocated the next segment."""
    for fail_at in range(1, CALLS):
        fs, done = disk(fail_at=fail_at, fail_errno=number), Acknowledged()
        with contextlib.suppress(WalError, OSError):
            workload(fs, done)
        after = fs.crash(fail_at)
        if not after.exists(SNAP):
            after.make_dir(SNAP)
        recovered(after, done)


def test_full_disk_stops_wal_writes_and_loses_no_acknowledged_entry() -> None:
    """Acknowledged entries survive a full disk (spec/storage.md §5, last row; §8 case 25)."""
    for capacity in range(1000, 2 * SEGMENT_BYTES, 500):
        fs, done = disk(capacity=capacity), Acknowledged()
        with pytest.raises((WalWriteFailed, OSError)):
            workload(fs, done)
        after = fs.crash("none")
        after.capacity = None
        if not after.exists(SNAP):
            after.make_dir(SNAP)
        recovered(after, done)


def test_synced_write_also_makes_earlier_unsynced_writes_durable() -> None:
    """Syncing a range only covers that range: the writer must write the rest again.

    The unsynced hard states fill their own sector, which the disk then loses.
    """
    fs = disk()
    wal = Wal.create(fs, DIRECTORY, METADATA, segment_bytes=SEGMENT_BYTES)
    wal.save(HardState(1, 11, 0), entries(1, 1))
    for commit in range(1, 60):
        wal.write(wal.encode(HardState(1, 11, commit), [], False))
    wal.write(wal.encode(HardState(2, 11, 59), entries(2, 3), True))
    contents = open_at(fs.crash("none")).read_all()
    assert contents.entries == entries(1, 3)
    assert contents.hard_state == HardState(2, 11, 59)


def test_simulated_disk_loses_unsynced_writes() -> None:
    """The previous test only proves something if the simulated disk really loses such writes."""
    fs = disk()
    handle = fs.create("/member/file")
    fs.sync_dir("/member")
    fs.write(handle, b"a" * 512, 0, sync=False)
    fs.write(handle, b"b" * 512, 512, sync=True)
    assert fs.crash("none").read_file("/member/file") == bytes(512) + b"b" * 512
    fs.close(fs.create("/member/other"))
    assert not fs.crash("none").exists("/member/other")
    assert fs.crash("all").exists("/member/other")
