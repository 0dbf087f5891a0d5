"""Tests the contents, step size and memory use of images that are built from a backend view."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver import limits
from kvserver.storage import filesystem
from kvserver.storage.backend.api import NO_PAUSE, Pair
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import LEASE
from kvserver.storage.backend.write_buffer import (
    WriteBuffer,
    bounded_slices,
    row_slices,
)
from kvserver.storage.bbolt.spool import STEP_RECORDS, ImageBuilder, SpoolFile
from kvserver.storage.bbolt.tables import BUCKETS
from tests.storage.bbolt.images import contents, revision
from tests.support.members.servers import wait_until

MAP_BYTES = 512 * 1024 * 1024


@pytest.fixture
def backend(tmp_path: Path) -> Iterator[LmdbBackend]:
    backend = LmdbBackend(str(tmp_path / "db"), MAP_BYTES)
    yield backend
    backend.close()


def flush(backend: LmdbBackend) -> None:
    job = backend.begin_flush()
    assert job is not None
    job.run(NO_PAUSE)
    backend.finish_flush(job)


def image_of(builder: ImageBuilder, seen: Callable[[], None] = lambda: None) -> bytes:
    pages = []
    while not builder.step():
        pages.append(builder.take())
        seen()
    pages.append(builder.take())
    assert sum(map(len, pages)) == builder.size_bytes
    return builder.metas + b"".join(pages)[len(builder.metas) :]


def test_snapshot_file_contains_unflushed_writes_but_not_writes_made_after_it_was_started(
    backend: LmdbBackend,
) -> None:
    """The image has the records in LMDB, in the buffer being flushed and in the active buffer, with
    the matching consistent index (spec/maintenance.md N1, N6)."""
    backend.append(revision(2), b"stored")
    backend.put("auth", b"authRevision", b"1")
    backend.put("cluster", b"clusterVersion", b"3.6.0")
    backend.set_applied_position(5, 2, b'{"voters":[1]}')
    flush(backend)
    backend.append(revision(3), b"being flushed")
    backend.set_applied_position(6, 2, b"")
    job = backend.begin_flush()
    assert job is not None
    backend.append(revision(4), b"active")
    backend.delete("auth", b"authRevision")
    backend.set_applied_position(7, 3, b"")
    builder = ImageBuilder(backend.open_snapshot())
    backend.append(revision(5), b"later")
    backend.set_applied_position(8, 3, b"")
    job.run(NO_PAUSE)
    backend.finish_flush(job)
    found = contents(image_of(builder))
    assert found[b"key"] == [
        (revision(2), b"stored"),
        (revision(3), b"being flushed"),
        (revision(4), b"active"),
    ]
    assert found[b"auth"] == []
    assert found[b"meta"] == [
        (b"confState", b'{"voters":[1]}'),
        (b"consistent_index", (7).to_bytes(8)),
        (b"storageVersion", b"3.6.0"),
        (b"term", (3).to_bytes(8)),
    ]
    assert tuple(name.decode() for name in found) == BUCKETS
    assert builder.version == "3.6.0"


@pytest.mark.parametrize(
    ("cluster", "storage"), [("3.5.0", ""), ("3.6.0", "3.6.0"), ("3.7.0", "3.7.0"), ("?", "")]
)
def test_storage_version_in_a_snapshot_file_is_derived_from_the_cluster_version(
    backend: LmdbBackend, cluster: str, storage: str
) -> None:
    """The storage version never exceeds the cluster version, even after an import
    (spec/cluster.md §6.3)."""
    backend.put("cluster", b"clusterVersion", cluster.encode())
    backend.put("meta", b"storageVersion", b"3.9.0")
    builder = ImageBuilder(backend.open_snapshot())
    meta = dict(contents(image_of(builder))[b"meta"])
    assert (builder.version, meta.get(b"storageVersion", b"")) == (storage, storage.encode())


@pytest.mark.integration
def test_snapshot_file_is_built_in_small_steps_with_little_memory(backend: LmdbBackend) -> None:
    """Steps are bounded in rows and in bytes, also for the lease table and for large values."""
    for main in range(2, 40):
        backend.append(revision(main), bytes(1_500_000))
    for main in range(40, 3000):
        backend.append(revision(main), b"small")
    for number in range(5000):
        backend.put(LEASE, number.to_bytes(8), b"lease")
    flush(backend)
    for number in range(0, 6000, 3):
        backend.delete(LEASE, number.to_bytes(8))
    builder = ImageBuilder(backend.open_snapshot())
    steps = 0
    held = []

    def seen() -> None:
        nonlocal steps
        steps += 1

    def step_and_measure() -> bool:
        done = builder.step()
        held.append(builder.waiting_bytes)
        return done

    pages = []
    while not step_and_measure():
        seen()
        pages.append(builder.take())
    pages.append(builder.take())
    assert steps > (5000 * 2 / 3 + 3000) / limits.FLUSH_SLICE_RECORDS
    assert steps >= 3000 / STEP_RECORDS
    assert max(held) <= limits.FLUSH_SLICE_BYTES + 2 * 1_500_000
    found = contents(builder.metas + b"".join(pages)[len(builder.metas) :])
    assert len(found[b"key"]) == 2998
    kept = [number.to_bytes(8) for number in range(5000) if number % 3]
    assert [key for key, _ in found[b"lease"]] == kept


class CountedView:
    """A view of an empty backend that counts how often it is closed."""

    closed = 0

    def items(self, table: str) -> Iterator[list[Pair]]:
        yield []

    def close(self) -> None:
        self.closed += 1


def test_snapshot_file_builder_closes_its_database_view() -> None:
    """The view is closed when the image is complete or the builder is closed. No further steps
    run."""
    done, left = CountedView(), CountedView()
    assert len(image_of(ImageBuilder(done))) == 3 * 4096
    assert done.closed == 1
    builder = ImageBuilder(left)
    builder.step()
    builder.close()
    assert left.closed >= 1
    assert builder.step()


KEYS = st.binary(min_size=1, max_size=2)
CHANGES = st.dictionaries(KEYS, st.none() | st.binary(max_size=2), max_size=30)


@pytest.mark.integration
@settings(max_examples=200)
@given(
    st.dictionaries(KEYS, st.binary(max_size=2), max_size=40), CHANGES, CHANGES, st.integers(1, 9)
)
def test_row_batches_merge_buffered_and_flushed_rows_in_order(
    stored: dict[bytes, bytes],
    older: dict[bytes, bytes | None],
    newer: dict[bytes, bytes | None],
    size: int,
) -> None:
    layers = []
    for changes in (older, newer):
        layer = WriteBuffer()
        layer.tables[LEASE] = changes
        layers.append(layer)
    pieces = list(row_slices(iter(sorted(stored.items())), layers, LEASE, size))
    rows = [row for piece in pieces for row in piece]
    merged = {**stored, **older, **newer}
    assert rows == sorted((key, value) for key, value in merged.items() if value is not None)


@pytest.mark.integration
@given(st.lists(st.integers(0, 50)), st.integers(1, 5), st.integers(1, 60))
def test_row_batch_ends_with_the_record_that_reaches_the_byte_limit(
    sizes: list[int], count: int, bytes_max: int
) -> None:
    pairs = [(number.to_bytes(4), bytes(size)) for number, size in enumerate(sizes)]
    pieces = list(bounded_slices(iter(pairs), count, bytes_max))
    assert [pair for piece in pieces for pair in piece] == pairs
    for piece in pieces:
        assert 1 <= len(piece) <= count
        assert sum(len(value) for _, value in piece[:-1]) < bytes_max


def test_temporary_snapshot_file_has_no_name_and_leaves_free_disk_space_for_the_wal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = SpoolFile(str(tmp_path))
    file.write(bytes(8192) + b"pages")
    file.complete(b"metas")
    names = os.listdir(tmp_path)
    assert all(name.startswith("tmp") for name in names)  # removed at the next start
    assert file.read(5) + file.read(100_000) == b"metas" + bytes(8187) + b"pages"
    monkeypatch.setattr(filesystem, "SNAPSHOT_DISK_RESERVE_BYTES", 1 << 62)
    with pytest.raises(OSError, match="too little space"):
        file.write(b"more")
    file.close()


def test_temporary_file_frees_what_was_read_before_it_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, size = SpoolFile(str(tmp_path)), 1 << 20
    file.write(b"a" * size + b"b" * size)
    file.read(size)
    free = filesystem.SNAPSHOT_DISK_RESERVE_BYTES + size
    monkeypatch.setattr(filesystem.RealFileSystem, "free_bytes", lambda *_: free)
    file.complete(b"")
    wait_until(lambda: os.fstat(file._file.fileno()).st_blocks * 512 < 2 * size, 60, "it shrinks")
    assert file.read(size) == b"b" * size
    file.close()
