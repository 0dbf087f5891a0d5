"""Which kinds of WAL damage are repaired, and which are rejected (spec/storage.md §2.5, §8 cases
4-7)."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver.errors import FatalError
from kvserver.raft.types import HardState
from kvserver.storage.wal.errors import WalCorrupt
from kvserver.wire.wal_frame import FRAME_LENGTH_BYTES, split_length
from tests.storage.wal.logs_for_tests import (
    DIRECTORY,
    content,
    create,
    disk,
    entries,
    open_at,
    patch,
    segments,
    written,
)
from tests.support.storage.sim_fs import SECTOR, Crash, SimFs


def frames(image: bytes) -> list[tuple[int, int]]:
    """Return (start of the record, end of the frame) for every frame."""
    found, offset = [], 0
    while offset + FRAME_LENGTH_BYTES <= len(image):
        size, padding = split_length(int.from_bytes(image[offset : offset + 8], "little"))
        if not size:
            break
        found.append((offset + 8, offset + 8 + size + padding))
        offset = found[-1][1]
    return found


def large_log() -> tuple[SimFs, str, list[tuple[int, int]]]:
    """Write a log of three large entries, with no hard state after the last. Return the disk, the
    segment's name and its frames."""
    fs = disk()
    wal = create(fs)
    wal.save(HardState(1, 11, 0), entries(1, 2, size=700))
    wal.save(None, entries(3, 3, size=1500))
    wal.close()
    name = segments(fs)[0]
    return fs, name, frames(content(fs, name))


def test_lost_sector_in_the_last_record_is_repaired() -> None:
    """The torn record is dropped and a copy of the segment is kept (spec/storage.md §8 case 4)."""
    fs, name, found = large_log()
    start, _ = found[-1]
    sector = start // SECTOR + 1
    damaged = content(fs, name)[: sector * SECTOR]
    patch(fs, name, sector * SECTOR, bytes(SECTOR))
    wal = open_at(fs)
    assert wal.read_all().entries == entries(1, 2, size=700)
    assert content(fs, name + ".broken")[: len(damaged)] == damaged
    wal.save(None, entries(3, 4))
    wal.close()
    assert open_at(fs).read_all().entries == [*entries(1, 2, size=700), *entries(3, 4)]


@pytest.mark.parametrize("keep", [1, 7, 8, 9, 600, 1499])
def test_wal_segment_truncated_inside_its_last_record_is_repaired(keep: int) -> None:
    """The incomplete record is dropped (spec/storage.md §8 case 5)."""
    fs, name, found = large_log()
    handle = fs.open(f"{DIRECTORY}/{name}")
    fs.truncate(handle, found[-1][0] - FRAME_LENGTH_BYTES + keep)
    fs.sync(handle)
    fs.close(handle)
    assert open_at(fs).read_all().entries == entries(1, 2, size=700)
    assert fs.exists(f"{DIRECTORY}/{name}.broken")


def test_record_with_a_changed_type_is_rejected() -> None:
    """The CRC doesn't cover a record's type, and an entry and a hard state can be decoded as each
    other."""
    state, entry = 3, 2
    for vote, kind, other, text in (
        (0, state, entry, "entry 1 has no term"),
        (11, state, entry, "the term goes back to 1 at entry 2"),
        (0, entry, state, "the term goes back to 0"),
    ):
        fs = disk()
        wal = create(fs)
        wal.save(HardState(1, vote, 1), entries(1, 1))
        wal.save(None, entries(2, 3))
        wal.close()
        name = segments(fs)[0]
        image = content(fs, name)
        found = [start for start, _ in frames(image) if image[start + 1] == kind]
        patch(fs, name, found[-1] + 1, bytes([other]))
        with pytest.raises(WalCorrupt, match=text):
            open_at(fs).read_all()


def test_wal_record_with_a_changed_byte_is_rejected() -> None:
    """A CRC mismatch without a lost sector is corruption (spec/storage.md §8 case 6)."""
    fs, name, found = large_log()
    where = found[-1][0] + 300
    before = content(fs, name)
    patch(fs, name, where, bytes([before[where] ^ 1]))
    with pytest.raises(WalCorrupt, match="crc mismatch") as refusal:
        open_at(fs).read_all()
    assert name in str(refusal.value)
    assert not fs.exists(f"{DIRECTORY}/{name}.broken")


def test_impossible_length_field_in_the_last_record_is_repaired() -> None:
    """The record counts as torn, as in newer etcd releases (spec/storage.md §8 case 7)."""
    fs, name, found = large_log()
    patch(fs, name, found[-1][0] - FRAME_LENGTH_BYTES, (2**50).to_bytes(8, "little"))
    assert open_at(fs).read_all().entries == entries(1, 2, size=700)


def test_wal_with_an_impossible_length_field_followed_by_valid_records_is_rejected() -> None:
    """A crash can't damage a length and leave its record and the following ones intact."""
    fs, name, found = large_log()
    patch(fs, name, found[-2][0] - FRAME_LENGTH_BYTES, (2**50).to_bytes(8, "little"))
    with pytest.raises(WalCorrupt, match="max entry size limit exceeded"):
        open_at(fs).read_all()


def test_lost_sector_in_an_earlier_segment_is_rejected() -> None:
    fs, _ = written(60, size=700)
    name = segments(fs)[0]
    start, _ = frames(content(fs, name))[-2]
    patch(fs, name, (start // SECTOR + 1) * SECTOR, bytes(SECTOR))
    with pytest.raises(WalCorrupt, match="crc mismatch"):
        open_at(fs).read_all()


def test_truncated_earlier_segment_is_rejected() -> None:
    fs, _ = written(60)
    handle = fs.open(f"{DIRECTORY}/{segments(fs)[0]}")
    fs.truncate(handle, fs.size(handle) - 20)
    fs.close(handle)
    with pytest.raises(WalCorrupt):
        open_at(fs).read_all()


@pytest.mark.parametrize("which", [1, -1])
def test_segment_without_its_first_records_is_rejected(which: int) -> None:
    fs, _ = written(120)
    handle = fs.open(f"{DIRECTORY}/{segments(fs)[which]}")
    fs.truncate(handle, 0)
    fs.close(handle)
    with pytest.raises(WalCorrupt, match="has no head"):
        open_at(fs).read_all()


def test_earlier_wal_segment_truncated_at_a_record_boundary_is_rejected() -> None:
    fs, _ = written(120)
    name = segments(fs)[1]
    handle = fs.open(f"{DIRECTORY}/{name}")
    fs.truncate(handle, frames(content(fs, name))[-3][1])
    fs.close(handle)
    with pytest.raises(WalCorrupt, match="crc mismatch"):
        open_at(fs).read_all()


def test_segment_must_begin_with_a_crc_record() -> None:
    fs, _ = written(3)
    name = segments(fs)[0]
    image = content(fs, name)
    second = frames(image)[1][0] - FRAME_LENGTH_BYTES
    patch(fs, name, 0, image[second:] + bytes(second))
    with pytest.raises(WalCorrupt, match="does not begin with its crc"):
        open_at(fs).read_all()


@pytest.mark.parametrize("seed", range(12))
def test_discarded_records_do_not_reappear_after_a_wal_repair(seed: int) -> None:
    """Data after the repaired end is overwritten before new entries are written. Otherwise a later
    torn record could be completed by old bytes."""
    fs, name, found = large_log()
    patch(fs, name, (found[-1][0] // SECTOR + 1) * SECTOR, bytes(SECTOR))
    wal = open_at(fs)
    wal.read_all()
    fs.crash_at = fs.calls + 1
    with pytest.raises(Crash):
        wal.save(None, entries(3, 3, size=1400, term=2))
    after = open_at(fs.crash(seed)).read_all().entries
    assert after[:2] == entries(1, 2, size=700)
    assert after[2:] in ([], entries(3, 3, size=1400, term=2))


@pytest.mark.integration
def test_corrupt_record_that_ends_in_zeros_is_not_treated_as_torn() -> None:
    """Zeros at the end of a record are not a lost sector if other data follows in that sector."""
    fs = disk()
    wal = create(fs)
    size = 0
    while True:  # find a size whose frame ends with zeros just after a sector boundary
        fs = disk()
        wal = create(fs)
        size += 1
        wal.save(None, [entries(1, 1, size=size)[0]._replace(data=b"\x01" * size + bytes(16))])
        wal.save(None, entries(2, 2))
        wal.close()
        name = segments(fs)[0]
        start, end = frames(content(fs, name))[-2]
        if (
            start < SECTOR
            and 0 < end - SECTOR <= 16
            and not content(fs, name)[SECTOR:end].strip(b"\0")
        ):
            break
    patch(fs, name, start + 30, b"\x77")
    with pytest.raises(WalCorrupt, match="crc mismatch"):
        open_at(fs).read_all()


@pytest.mark.integration
@given(st.binary(max_size=300), st.integers(0, 2500))
@settings(max_examples=150, deadline=None)
def test_reading_arbitrary_bytes_raises_no_error_other_than_a_wal_error(
    noise: bytes, offset: int
) -> None:
    """The entries that are read are a prefix of those written, or the log is rejected."""
    fs, name, _ = large_log()
    patch(fs, name, offset, noise)
    try:
        contents = open_at(fs).read_all()
    except FatalError:
        return
    expected = [*entries(1, 2, size=700), *entries(3, 3, size=1500)]
    assert contents.entries == expected[: len(contents.entries)]


@pytest.mark.integration
@given(st.binary(max_size=2000))
@settings(max_examples=150, deadline=None)
def test_wal_segment_of_random_bytes_is_rejected(noise: bytes) -> None:
    fs = disk()
    fs.make_dir(DIRECTORY)
    handle = fs.create(f"{DIRECTORY}/0000000000000000-0000000000000000.wal")
    fs.write(handle, noise, 0, sync=True)
    fs.close(handle)
    with pytest.raises(FatalError):
        open_at(fs).read_all()
