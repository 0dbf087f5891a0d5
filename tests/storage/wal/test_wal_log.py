"""Creating, appending, cutting, opening, releasing (spec/storage.md §2.2-§2.4)."""

from __future__ import annotations

import errno

import pytest

from kvserver.raft.types import ConfState, HardState
from kvserver.storage.wal.errors import (
    SnapshotMismatch,
    SnapshotNotFound,
    WalCorrupt,
    WalError,
    WalExists,
    WalFileNotFound,
    WalLocked,
    WalWriteFailed,
)
from kvserver.storage.wal.payload import SnapshotRecord
from kvserver.storage.wal.segment import has_segments, purge_segments
from kvserver.storage.wal.wal import Wal
from tests.storage.wal.logs_for_tests import (
    DIRECTORY,
    METADATA,
    SEGMENT_BYTES,
    content,
    create,
    disk,
    entries,
    entry,
    open_at,
    patch,
    segments,
    written,
)
from tests.support.storage.sim_fs import SimFs


def test_new_wal_has_one_active_segment_and_one_preallocated_segment() -> None:
    """New log has one segment and a preallocated one (spec/storage.md §8 case 1)."""
    fs = disk()
    create(fs)
    assert fs.listdir(DIRECTORY) == ["0.tmp", "0000000000000000-0000000000000000.wal"]
    assert len(content(fs, "0000000000000000-0000000000000000.wal")) == SEGMENT_BYTES
    assert len(content(fs, "0.tmp")) == SEGMENT_BYTES
    assert not fs.exists(DIRECTORY + ".tmp")


def test_entries_written_to_the_wal_are_read_back() -> None:
    fs = disk()
    wal = create(fs)
    wal.save(HardState(1, 11, 0), entries(1, 3))
    wal.write(wal.encode(HardState(1, 11, 3), [], False))
    wal.close()
    contents = open_at(fs).read_all()
    assert contents.metadata == METADATA
    assert contents.entries == entries(1, 3)
    assert contents.hard_state == HardState(1, 11, 3)
    assert contents.snapshots == [SnapshotRecord(0, 0)]


def test_wal_accepts_appends_after_it_is_reopened() -> None:
    fs = disk()
    create(fs).close()
    for index in range(1, 60):
        wal = open_at(fs)
        assert len(wal.read_all().entries) == index - 1
        wal.save(HardState(1, 11, index), [entry(index)])
        wal.close()
    assert len(segments(fs)) > 1
    assert open_at(fs).read_all().entries == entries(1, 59)


def test_several_batches_may_be_encoded_before_the_first_is_written() -> None:
    fs = disk()
    wal = create(fs)
    batches = [wal.encode(HardState(1, 1, i), [entry(i)], i % 3 == 0) for i in range(1, 100)]
    for batch in batches:
        wal.write(batch)
    wal.close()
    assert open_at(fs).read_all().entries == entries(1, 99)


def test_full_wal_segment_is_closed_and_a_new_segment_is_started() -> None:
    """The full segment is truncated, and the next one continues its CRC (spec/storage.md §2.2)."""
    fs, all_entries = written(60)
    names = segments(fs)
    assert len(names) > 1
    for sequence, name in enumerate(names):
        assert name.startswith(f"{sequence:016x}-")
    first = int(names[1][17:33], 16)
    before = content(fs, names[0])
    assert SEGMENT_BYTES <= len(before) < SEGMENT_BYTES + 300, "truncated to what is used"
    assert all_entries[first - 1].data in content(fs, names[1])
    assert all_entries[first - 2].data in before
    assert content(fs, names[1])[8:12] == b"\x08\x04\x10" + content(fs, names[1])[11:12]
    assert METADATA in content(fs, names[1])[:80]


@pytest.mark.parametrize("zero_bytes", [8, SEGMENT_BYTES])
def test_full_segment_whose_truncation_was_lost_is_read_completely(zero_bytes: int) -> None:
    """The truncation removes only preallocated zeros, so it doesn't have to survive a crash."""
    fs, all_entries = written(60)
    first = segments(fs)[0]
    patch(fs, first, len(content(fs, first)), bytes(zero_bytes))
    assert open_at(fs).read_all().entries == all_entries


def test_preallocated_segments_alternate_between_two_temporary_file_names() -> None:
    fs = disk()
    wal = create(fs)
    seen = set()
    for log_entry in entries(1, 120):
        wal.save(None, [log_entry])
        seen.update(name for name in fs.listdir(DIRECTORY) if name.endswith(".tmp"))
    assert seen == {"0.tmp", "1.tmp"}


def test_entry_with_an_existing_index_replaces_the_end_of_the_log() -> None:
    """An entry replaces all entries from its index on (spec/storage.md §2.4 rule 2)."""
    fs = disk()
    wal = create(fs)
    wal.save(HardState(1, 11, 0), entries(1, 5))
    wal.save(HardState(2, 12, 0), entries(3, 4, term=2))
    wal.close()
    assert open_at(fs).read_all().entries == [*entries(1, 2), *entries(3, 4, term=2)]


@pytest.mark.parametrize("is_received", [False, True])
def test_entries_that_were_replaced_up_to_the_snapshot_stay_discarded(is_received: bool) -> None:
    fs = disk()
    wal = create(fs)
    wal.save(HardState(1, 11, 0), entries(1, 6))
    wal.save(HardState(2, 12, 2), [] if is_received else entries(3, 4, term=2))
    wal.save_snapshot(4, 2, ConfState((11, 12)))
    wal.close()
    wal = open_at(fs, (4, 2))
    assert wal.read_all().entries == []
    wal.save(HardState(2, 12, 4), entries(5, 5, term=2))
    wal.close()
    assert open_at(fs, (4, 2)).read_all().entries == entries(5, 5, term=2)


def test_wal_with_a_gap_in_its_entries_is_rejected() -> None:
    fs = disk()
    wal = create(fs)
    wal.save(HardState(1, 11, 0), [*entries(1, 2), entry(4)])
    wal.close()
    with pytest.raises(WalCorrupt, match="slice bounds out of range"):
        open_at(fs).read_all()


def test_reading_the_wal_returns_only_entries_after_the_snapshot() -> None:
    fs = disk()
    wal = create(fs)
    wal.save(HardState(1, 11, 0), entries(1, 50))
    conf_state = ConfState(voters=(11,))
    wal.save_snapshot(50, 1, conf_state)
    wal.save(HardState(1, 11, 50), entries(51, 100))
    wal.close()
    contents = open_at(fs, (50, 1)).read_all()
    assert contents.entries == entries(51, 100)
    assert SnapshotRecord(50, 1, conf_state) in contents.snapshots


def test_opening_the_wal_at_a_snapshot_that_it_does_not_record_fails() -> None:
    fs, _ = written(3)
    with pytest.raises(SnapshotNotFound, match="wal: snapshot not found"):
        open_at(fs, (2, 1)).read_all()


def test_opening_the_wal_fails_if_its_snapshot_record_has_a_different_term() -> None:
    fs = disk()
    wal = create(fs)
    wal.save(None, entries(1, 3))
    wal.save_snapshot(3, 1, None)
    wal.close()
    with pytest.raises(SnapshotMismatch, match="wal: snapshot mismatch"):
        open_at(fs, (3, 2)).read_all()


def test_wal_accepts_entries_that_continue_from_the_index_of_a_received_snapshot() -> None:
    fs = disk()
    wal = create(fs)
    wal.save(HardState(1, 11, 3), entries(1, 3))
    wal.save_snapshot(500, 2, None)
    wal.save(HardState(2, 0, 500), entries(501, 600, term=2))
    wal.close()
    assert open_at(fs, (500, 2)).read_all().entries == entries(501, 600, term=2)
    assert int(segments(fs)[1][17:33], 16) > 500


def test_wal_with_a_missing_segment_is_rejected() -> None:
    fs, _ = written(120)
    fs.unlink(f"{DIRECTORY}/{segments(fs)[1]}")
    with pytest.raises(WalFileNotFound, match="wal: file not found"):
        open_at(fs)


def test_log_that_begins_after_the_snapshot_is_rejected() -> None:
    fs, _ = written(120)
    fs.unlink(f"{DIRECTORY}/{segments(fs)[0]}")
    with pytest.raises(WalFileNotFound):
        open_at(fs, (1, 1))


def test_unknown_files_in_the_wal_directory_are_kept() -> None:
    fs, all_entries = written(3)
    for name in ("notes.txt", "0000-1.wal", "0000000000000000-0000000000000000.wal.broken"):
        fs.close(fs.create(f"{DIRECTORY}/{name}"))
    assert open_at(fs).read_all().entries == all_entries
    assert fs.exists(f"{DIRECTORY}/notes.txt")


def test_segment_that_belongs_to_another_wal_is_rejected() -> None:
    fs, _ = written(60)
    other = disk()
    wal = Wal.create(other, DIRECTORY, b"\x08\x01\x10\x01", segment_bytes=SEGMENT_BYTES)
    for log_entry in entries(1, 60):
        wal.save(HardState(1, 11, log_entry.index - 1), [log_entry])
    wal.close()
    name = segments(fs)[1]
    theirs = content(other, segments(other)[1])
    # Replace the second segment with that of the other log.
    fs.directories[DIRECTORY].live.pop(name)
    handle = fs.create(f"{DIRECTORY}/{name}")
    fs.write(handle, theirs, 0, sync=True)
    with pytest.raises(WalCorrupt, match=r"crc mismatch|conflicting metadata"):
        open_at(fs).read_all()


def test_two_servers_cannot_open_the_same_wal() -> None:
    fs, _ = written(3)
    first = open_at(fs)
    with pytest.raises(WalLocked, match="another process"):
        open_at(fs)
    first.close()
    open_at(fs)


def test_creating_a_wal_where_one_exists_is_refused() -> None:
    fs, _ = written(3)
    with pytest.raises(WalExists):
        create(fs)


def test_creating_a_log_in_a_directory_with_other_files_is_refused() -> None:
    fs = disk()
    fs.make_dir(DIRECTORY)
    fs.close(fs.create(f"{DIRECTORY}/precious"))
    with pytest.raises(WalExists, match="precious"):
        create(fs)
    assert fs.exists(f"{DIRECTORY}/precious")


def test_wal_whose_creation_was_interrupted_is_ignored() -> None:
    fs = disk()
    create(fs).close()
    fs.rename(f"{DIRECTORY}/{fs.listdir(DIRECTORY)[0]}", f"{DIRECTORY}/0.tmp")
    assert not has_segments(fs, DIRECTORY)
    create(fs).close()
    assert open_at(fs).read_all().entries == []


def test_log_can_be_created_in_an_empty_directory() -> None:
    fs = disk()
    fs.make_dir(DIRECTORY)
    assert not has_segments(fs, DIRECTORY)
    create(fs)
    assert has_segments(fs, DIRECTORY)


def test_appending_to_a_reopened_wal_before_reading_it_is_refused() -> None:
    fs, _ = written(3)
    with pytest.raises(WalError, match="must be read before"):
        open_at(fs).encode(None, entries(4, 4), True)


def test_empty_hard_state_is_not_written() -> None:
    fs = disk()
    wal = create(fs)
    assert wal.encode(HardState(), [], False).data == b""
    assert wal.encode(None, [], True).data == b""


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_wal_refuses_all_writes_after_a_failed_write(number: int) -> None:
    """The log must never continue after a failed sync (spec/storage.md §2.3)."""
    fs = disk()
    wal = create(fs)
    wal.save(None, entries(1, 1))
    fs.fail_at, fs.fail_errno = fs.calls + 1, number
    with pytest.raises(WalWriteFailed, match="All acknowledged writes"):
        wal.save(None, entries(2, 2))
    calls = fs.calls
    with pytest.raises(WalWriteFailed, match="earlier"):
        wal.save(None, entries(3, 3))
    assert fs.calls == calls
    wal.close()


def test_wal_that_cannot_preallocate_a_segment_accepts_writes_until_the_current_one_is_full() -> (
    None
):
    fs = disk(capacity=SEGMENT_BYTES + 1000)
    wal = create(fs)
    assert fs.listdir(DIRECTORY) == segments(fs), "half a segment would only take space"
    with pytest.raises(WalWriteFailed, match=f"No space left on device: '{DIRECTORY}/0.tmp'"):
        for index in range(1, 100):
            wal.save(None, [entry(index)])
    assert index > 20, "the first segment is used up"


def test_failed_preallocation_is_retried_when_the_segment_is_full() -> None:
    fs = disk(capacity=SEGMENT_BYTES + 1000)
    wal = create(fs)
    fs.capacity = None
    for index in range(1, 100):
        wal.save(None, [entry(index)])
    assert len(segments(fs)) > 1
    wal.close()
    assert len(open_at(fs).read_all().entries) == 99


def test_log_opens_without_space_to_preallocate_its_last_segment() -> None:
    fs, all_entries = written(3)
    handle = fs.open(f"{DIRECTORY}/{segments(fs)[0]}")
    fs.truncate(handle, 2048)
    fs.close(handle)
    fs.capacity = 2048
    wal = open_at(fs)
    assert wal.read_all().entries == all_entries
    wal.save(None, [entry(4)])


def test_releasing_old_segments_keeps_the_one_with_the_given_index() -> None:
    """Only segments that end before the index are unlocked and can be purged
    (spec/storage.md §2.2)."""
    fs = disk()
    wal = create(fs)
    for log_entry in entries(1, 200):
        wal.save(HardState(1, 11, log_entry.index - 1), [log_entry])
    names = segments(fs)
    firsts = [int(name[17:33], 16) for name in names]
    assert purge_segments(fs, DIRECTORY, 1) == [], "locked segments are never deleted"
    assert wal.release_to(firsts[2] - 1) == 1
    assert wal.release_to(firsts[2] - 1) == 0
    assert purge_segments(fs, DIRECTORY, 0) == []
    assert purge_segments(fs, DIRECTORY, len(names)) == []
    assert purge_segments(fs, DIRECTORY, 1) == [f"{DIRECTORY}/{names[0]}"]
    assert segments(fs) == names[1:]
    assert wal.release_to(10_000) == len(names) - 2, "the one appended to stays"
    purge_segments(fs, DIRECTORY, 1)
    assert segments(fs) == names[-1:]
    wal.save(None, [entry(201)])


def test_closing_the_wal_syncs_unsynced_bytes() -> None:
    fs = disk()
    wal = create(fs)
    wal.save(HardState(1, 11, 0), entries(1, 2))
    wal.write(wal.encode(HardState(1, 11, 2), [], False))
    wal.close()
    assert open_at(fs.crash("none")).read_all().hard_state == HardState(1, 11, 2)


@pytest.mark.integration
def test_hard_states_are_synced_once_the_unsynced_bytes_reach_a_limit() -> None:
    fs = SimFs()
    fs.make_dir("/member")
    wal = Wal.create(fs, DIRECTORY, METADATA, segment_bytes=10_000_000)
    for commit in range(1, 3000):
        wal.write(wal.encode(HardState(1, 11, commit), [], False))
    assert 2000 < open_at(fs.crash("none")).read_all().hard_state.commit < 2999


def test_stale_bytes_after_the_last_record_are_zeroed() -> None:
    """Stale bytes after the last record are zeroed before any append (spec/storage.md §2.4 rule
    4)."""
    fs, all_entries = written(3)
    name = segments(fs)[0]
    handle = fs.open(f"{DIRECTORY}/{name}")
    fs.write(handle, b"stale" * 20, 2048, sync=True)
    fs.close(handle)
    wal = open_at(fs)
    assert wal.read_all().entries == all_entries
    assert b"stale" not in content(fs, name)
    assert len(content(fs, name)) == SEGMENT_BYTES
