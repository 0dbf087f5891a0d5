"""The recorded end of a WAL tells lost records from a torn write."""

from __future__ import annotations

import itertools
from contextlib import suppress

import pytest

from kvserver.raft.types import Entry, EntryType, HardState
from kvserver.storage.wal.end_file import END_NAME, EndFile, read_end
from kvserver.storage.wal.errors import WalDamaged
from kvserver.storage.wal.wal import Wal
from tests.support.storage.sim_fs import Crash, SimFs

SEGMENT_BYTES = 2048


def create(fs: SimFs) -> Wal:
    wal = Wal.create(fs, "/wal", b"metadata", segment_bytes=SEGMENT_BYTES)
    wal.record_end_in(EndFile(fs, "/", 0))
    return wal


def save(wal: Wal, index: int, term: int) -> None:
    wal.save(HardState(term, 0, 0), [Entry(index, term, EntryType.NORMAL, b"x" * 700)])


def read(fs: SimFs) -> list[Entry]:
    return Wal.open(fs, "/wal", segment_bytes=SEGMENT_BYTES).read_all(read_end(fs, "/")).entries


@pytest.mark.integration
def test_power_failure_at_any_step_keeps_the_term_and_is_not_taken_for_damage() -> None:
    for step in itertools.count(1):
        fs = SimFs()
        wal, saved = create(fs), 0
        fs.crash_at = fs.calls + step
        with suppress(Crash):
            for index in range(1, 9):
                save(wal, index, term=(index + 1) // 2)
                saved = index
        for seed in ("all", "none", *range(5)):
            after = fs.crash(seed)
            end = read_end(after, "/")
            assert end is not None and end.term >= (saved + 1) // 2
            assert len(read(after)) >= saved
        if saved == 8:
            break


def test_last_segment_that_is_deleted_after_a_power_failure_is_missed() -> None:
    fs = SimFs()
    wal = create(fs)
    for index in range(1, 5):
        save(wal, index, term=1)
    fs = fs.crash("none")
    fs.unlink("/wal/" + [name for name in fs.listdir("/wal") if name.endswith(".wal")][-1])
    with pytest.raises(WalDamaged, match="synced records are missing"):
        read(fs)


def test_longer_log_of_an_earlier_term_is_refused() -> None:
    old, new = SimFs(), SimFs()
    save(create(old), 1, term=1)
    create(new).save(HardState(2, 0, 0), [])
    old.directories["/"].disk[END_NAME] = new.directories["/"].live[END_NAME]
    with pytest.raises(WalDamaged, match="old copy"):
        read(old.crash("none"))
