"""A damaged database raises `DamagedDatabase` or returns exactly what was written."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path

import pytest

from kvserver.errors import DamagedDatabase
from kvserver.limits import BackendLimits
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.check import check_file
from kvserver.storage.backend.file_reader import open_file
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import TABLES
from tests.storage.backend.backends import (
    MAP_SIZE_BYTES,
    defragment,
    flush,
    revision_key,
)
from tests.support.storage.database_files import (
    PAGE_BYTES,
    flip_bit,
    offsets_of,
    overwrite,
    remove_totals,
)

Contents = dict[str, list[Pair]]


def contents(backend: LmdbBackend) -> Contents:
    with closing(backend.open_snapshot()) as view:
        return {table: list(chain(*view.items(table))) for table in TABLES}


def change(backend: LmdbBackend, chance: random.Random, records: int = 30) -> None:
    """Append and remove records, change small rows, and flush."""
    first = backend.applied_position.consistent_index + 1
    for main in range(first, first + records):
        size = chance.choices((0, 100, 300, 5000), (5, 30, 30, 1))[0]
        backend.append(revision_key(main), chance.randbytes(size))
    old = range(1, first * 2 // 3 + 1)
    backend.remove_revisions([revision_key(main) for main in chance.sample(old, len(old) // 8)])
    for table in ("lease", "authUsers", "members"):
        backend.put(table, b"%d" % chance.randrange(9), chance.randbytes(30))
        backend.delete(table, b"%d" % chance.randrange(9))
    backend.set_applied_position(first + records - 1, 1, b"{}")
    flush(backend)


def scrub_all(backend: LmdbBackend) -> None:
    while not backend.scrub()[1]:
        pass


def damages(files: list[bytes], chance: random.Random) -> Iterator[tuple[str, bytes]]:
    """Yield damaged versions of the last file. The others are its earlier versions."""
    file = files[-1]

    def replaced(offset: int, data: bytes) -> bytes:
        return file[:offset] + data + file[offset + len(data) :]

    for page in range(0, len(file), PAGE_BYTES):
        other = chance.randrange(0, len(file), PAGE_BYTES)
        yield f"zeros at {page}", replaced(page, bytes(PAGE_BYTES))
        yield f"noise at {page}", replaced(page, chance.randbytes(PAGE_BYTES))
        yield f"page {other} at {page}", replaced(page, file[other : other + PAGE_BYTES])
        yield f"truncated at {page}", file[: page + chance.choice((1, 512, PAGE_BYTES))]
        for old in {old[page : page + PAGE_BYTES] for old in files}:
            yield f"lost write at {page}", replaced(page, old)
        for span in (16, 16, 60, 160, 160, PAGE_BYTES, PAGE_BYTES, PAGE_BYTES):
            at, bit = page + chance.randrange(span), 1 << chance.randrange(8)
            yield f"bit {bit} at {at}", replaced(at, bytes([file[at] ^ bit]))


@pytest.mark.integration
def test_any_damage_is_found_at_the_start_or_is_harmless(tmp_path: Path) -> None:
    """Damage to a meta page may also give an earlier flush, whose applied index says so: the member
    then repeats the later entries, or finds that its WAL no longer has them."""
    chance, path = random.Random(1), tmp_path / "db"
    files, states = [], []
    with closing(LmdbBackend(str(path), MAP_SIZE_BYTES)) as backend:
        for _ in range(8):
            change(backend, chance)
            files.append(path.read_bytes())
            states.append(contents(backend))
    found = 0
    for name, damaged in damages(files, chance):
        path.write_bytes(damaged)
        try:
            backend = LmdbBackend(str(path), MAP_SIZE_BYTES)
        except DamagedDatabase:
            found += 1
            assert path.read_bytes() == damaged, name
            continue
        with closing(backend):
            is_meta_intact = damaged[: 2 * PAGE_BYTES] == files[-1][: 2 * PAGE_BYTES]
            assert contents(backend) in (states[-1:] if is_meta_intact else states), name
            records = contents(backend)["key"]
            assert backend.get_many([key for key, _ in records]) == [row for _, row in records]
            if damaged != files[-1] and chance.random() < 0.2:
                change(backend, chance)
                check_file(str(path))
    assert found > 100


@pytest.mark.integration
def test_intact_database_is_never_reported_as_damaged(tmp_path: Path) -> None:
    chance, path = random.Random(2), str(tmp_path / "db")
    with closing(LmdbBackend(path, 16 * MAP_SIZE_BYTES)) as backend:
        views = []
        for _ in range(40):
            change(backend, chance, chance.choice((1, 5, 200)))
            if chance.random() < 0.2:
                views.append(backend.open_snapshot())
            if views and chance.random() < 0.3:
                views.pop(0).close()
            if chance.random() < 0.05:
                assert not defragment(backend).failure
            records = contents(backend)["key"]
            first = revision_key(chance.randrange(backend.durable_index + 2))
            assert backend.scan(first, b"\xff", 300) == [r for r in records if r[0] >= first][:300]
            check_file(path)
        for view in views:
            view.close()


@pytest.fixture
def backend(tmp_path: Path) -> Iterator[LmdbBackend]:
    """An open database with the records 1 to 300."""
    with closing(LmdbBackend(str(tmp_path / "db"), MAP_SIZE_BYTES)) as backend:
        for main in range(1, 301):
            backend.append(revision_key(main), b"record %03d" % main + bytes(100))
        backend.put("lease", b"id", b"a lease")
        flush(backend)
        yield backend


def remove(backend: LmdbBackend) -> None:
    backend.remove_revisions([revision_key(150)])
    flush(backend)


def read_after_defragmentation(backend: LmdbBackend) -> None:
    defragment(backend)
    scrub_all(backend)


def read_with_buffer(backend: LmdbBackend) -> None:
    backend.append(revision_key(301), b"new")
    backend.get_many([revision_key(301), revision_key(150)])


READS: dict[str, Callable[[LmdbBackend], object]] = {
    "get_many": lambda backend: backend.get_many([revision_key(main) for main in range(140, 160)]),
    "get_many with a buffer": read_with_buffer,
    "scan": lambda backend: backend.scan(revision_key(100), revision_key(200), 1000),
    "scan from the record": lambda backend: backend.scan(revision_key(150), b"\xff", 1),
    "scan_all": lambda backend: list(backend.scan_all()),
    "snapshot": contents,
    "scrub": scrub_all,
    "defragmentation": read_after_defragmentation,
}


def shorten_page(path: Path, text: bytes) -> None:
    """Make a leaf end before the record with `text`, like a version of it before the last write."""
    (offset,) = offsets_of(path, text)
    page = offset - offset % PAGE_BYTES
    before = path.read_bytes()[offset + 1 : page + PAGE_BYTES].count(b"record ")
    assert before
    overwrite(path, page + 12, (16 + 2 * before).to_bytes(2, "little"))


def misplace_page(path: Path, text: bytes) -> None:
    (offset,), (later,) = offsets_of(path, text), offsets_of(path, b"record 250")
    page = path.read_bytes()[later - later % PAGE_BYTES :][:PAGE_BYTES]
    overwrite(path, offset - offset % PAGE_BYTES, page)


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("damage", [flip_bit, shorten_page, misplace_page])
def test_damage_after_the_start_is_found_by_every_read_and_stops_flushes(
    backend: LmdbBackend, tmp_path: Path, read: str, damage: Callable[[Path, bytes], None]
) -> None:
    damage(tmp_path / "db", b"record 150")
    with pytest.raises(DamagedDatabase):
        READS[read](backend)
    with pytest.raises(DamagedDatabase):
        backend.begin_flush()


@pytest.mark.parametrize(
    ("text", "read"),
    [
        (b"record 150", lambda backend: backend.get(revision_key(150))),
        (b"record 150", remove),
        (b"a lease", lambda backend: backend.get_from("lease", b"id")),
        (b"a lease", lambda backend: backend.items("lease")),
        (b"a lease", scrub_all),
    ],
)
def test_changed_bit_is_found_in_a_single_row(
    backend: LmdbBackend, tmp_path: Path, text: bytes, read: Callable[[LmdbBackend], object]
) -> None:
    flip_bit(tmp_path / "db", text)
    with pytest.raises(DamagedDatabase, match="wrong checksum"):
        read(backend)


def test_outdated_page_with_valid_rows_is_found(backend: LmdbBackend, tmp_path: Path) -> None:
    path = tmp_path / "db"
    (old,) = offsets_of(path, b"a lease")
    row = path.read_bytes()[old : old + len(b"a lease") + 10]
    backend.put("lease", b"id", b"renewed")
    flush(backend)
    overwrite(path, offsets_of(path, b"renewed")[0], row)
    for read in (lambda: check_file(str(path)), lambda: scrub_all(backend)):
        with pytest.raises(DamagedDatabase, match="table lease has outdated rows"):
            read()


def test_damaged_name_of_the_totals_is_not_taken_for_an_older_format(
    backend: LmdbBackend, tmp_path: Path
) -> None:
    backend.close()
    flip_bit(tmp_path / "db", b"totals")
    with pytest.raises(DamagedDatabase):
        LmdbBackend(str(tmp_path / "db"), MAP_SIZE_BYTES)


@pytest.mark.integration
def test_scrub_follows_flushes_and_defragmentations_between_its_steps(tmp_path: Path) -> None:
    limits = BackendLimits(scrub_step_rows=3)
    chance, passes = random.Random(3), 0
    with closing(LmdbBackend(str(tmp_path / "db"), MAP_SIZE_BYTES, limits)) as backend:
        while passes < 3:
            passes += backend.scrub()[1]
            change(backend, chance, 4 if chance.random() < 0.2 else 1)
            if chance.random() < 0.03:
                defragment(backend)


def test_database_without_totals_is_refused_and_left_unchanged(
    backend: LmdbBackend, tmp_path: Path
) -> None:
    path = tmp_path / "db"
    backend.close()
    remove_totals(str(path))
    before = path.read_bytes()
    with pytest.raises(DamagedDatabase, match="it has no checksums"):
        LmdbBackend(str(path), MAP_SIZE_BYTES)
    with pytest.raises(DamagedDatabase, match="it has no checksums"), open_file(str(path)):
        pytest.fail("the file was opened")
    assert path.read_bytes() == before
