"""The index and its reader, on small backups that are written without a cluster."""

from __future__ import annotations

import io
import random
import tracemalloc
from dataclasses import replace

import pytest

from kvserver.backup import (
    ChangeLog,
    Retention,
    apply_retention,
    find_problems,
    format,
    index,
    read_catalog,
    read_keys,
)
from kvserver.backup.change_log import Times
from kvserver.backup.index import Authors
from kvserver.client.key_ranges import KeyRange, one_key, prefix_range
from kvserver.proto import changes_pb2
from tests.backup.fakes import FakeTarget
from tests.backup.helpers import write_series

pytestmark = pytest.mark.integration

EVERYTHING = prefix_range(b"")
START = 1_800_000_000


@pytest.fixture(autouse=True)
def small_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "FILES_MAX", 2)


def write_index(target: FakeTarget) -> None:
    for series in read_catalog(target).series.values():
        for part in list(index.unindexed(target, series, 0, series.head.revision)):
            [built] = index.build(target, series, part.files)
            records = {
                number: changes_pb2.Author(revision=number, address=f"{number}", request="Put")
                for number in built.revisions
            }
            content = built.with_authors(Authors(records))
            index.write(target, content.file, content)


@pytest.fixture
def target() -> FakeTarget:
    """Revisions 3 to 30 in two series, one every 10 s, with snapshots of 2 and 12."""
    target = FakeTarget()
    write_series(target, START, range(2, 21), [2, 12])
    write_series(target, START + 180, range(20, 31), [], continues=True)
    write_index(target)
    return target


def log_of(target: FakeTarget) -> ChangeLog:
    return ChangeLog(read_catalog(target).periods)


def entries_of(target: FakeTarget, **options) -> list[index.Entry]:
    return [one for span in log_of(target).spans(EVERYTHING, **options) for one in span.entries]


def missing_in(target: FakeTarget, **options) -> list[range]:
    spans = log_of(target).spans(EVERYTHING, first=3, **options)
    return [span.revisions for span in spans if span.is_missing]


def names_in(target: FakeTarget, folder: str) -> list[str]:
    return [name for name, _ in target.list(folder)]


@pytest.mark.parametrize("seed", range(20))
def test_lost_or_damaged_index_hides_no_change_and_prevents_no_restore(
    target: FakeTarget, seed: int
) -> None:
    rng = random.Random(seed)
    files = [one for name in read_catalog(target).series for one in format.list_index(target, name)]
    lost = set()
    for file in rng.sample(files, rng.randint(1, len(files))):
        lost.update(range(file.first, file.last + 1))
        data = target.objects.pop(file.name)
        if rng.random() < 0.7:
            target.objects[file.name] = rng.choice([b"", data[:-1], data[:-1] + b"xy"])
    first, last = sorted(rng.sample(range(3, 31), 2))
    entries = entries_of(target, first=first, last=last)
    assert [entry.revision for entry in entries] == list(range(last, first - 1, -1))
    for entry in entries:
        is_lost = entry.revision in lost
        assert entry.author.address == ("" if is_lost else str(entry.revision))
        assert entry.why_unknown == (index.UNINDEXED if is_lost else "")
        assert entry.author.time == START + 10 * (entry.revision - 2)
    assert not missing_in(target)
    assert read_keys(read_catalog(target).find(), EVERYTHING)[0].value == b"v30"


def test_full_verification_names_a_damaged_index(target: FakeTarget) -> None:
    assert not list(find_problems(read_catalog(target)))
    name = names_in(target, "index")[1]
    target.objects[name] += b"x"
    [problem] = find_problems(read_catalog(target))
    assert name in problem and "A restore doesn't need this file" in problem
    assert "only for the changes since its last gap" in problem


@pytest.mark.parametrize("is_deleted", [False, True])
def test_lost_changes_are_reported_and_no_older_value_takes_their_place(
    target: FakeTarget, is_deleted: bool
) -> None:
    name = names_in(target, "changes")[1]  # revisions 5 and 6
    target.objects[name] = bytes(len(target.objects[name]))
    if is_deleted:
        del target.objects[name]
    for has_index in (True, False):
        log = log_of(target)
        previous = log.previous(entries_of(target, first=7, last=8))
        assert {revision: kv.value for (_, revision), kv in previous.items()} == {8: b"v7"}
        assert missing_in(target) == ([] if has_index else [range(5, 7)])
        assert bool(log.problems) == has_index
        for one in names_in(target, "index"):
            target.delete(one)
    assert [entry.revision for entry in entries_of(target, last=8)] == [8, 7, 4, 3]


def test_previous_version_comes_from_the_snapshot_unless_that_is_too_large(
    target: FakeTarget,
) -> None:
    oldest = entries_of(target, last=3)
    assert log_of(target).previous(oldest)[b"k", 3].value == b"v2"
    assert not log_of(target).previous(oldest, snapshot_bytes_max=100)


def test_gap_between_periods_is_reported_only_within_the_times(target: FakeTarget) -> None:
    write_series(target, START + 1000, range(40, 45), [40])
    assert missing_in(target) == [range(31, 41)]
    assert log_of(target).last_version_in(range(31, 41), b"k").value == b"v40"
    assert not missing_in(target, times=Times(since=START + 1020))
    assert not missing_in(target, times=Times(until=START + 100))
    entries = entries_of(target, times=Times(START + 270, START + 1020))
    assert [entry.revision for entry in entries] == [41, 30, 29]


def test_search_downloads_only_the_objects_that_it_needs(target: FakeTarget, monkeypatch) -> None:
    downloads = []
    download = format.download_index
    monkeypatch.setattr(format, "download_index", lambda *a: downloads.append(a) or download(*a))
    assert len(entries_of(target, times=Times(START + 50, START + 70))) == 2
    assert len(downloads) == 1


def test_retention_deletes_the_index_with_its_changes(target: FakeTarget) -> None:
    orphan = format.IndexFile(format.new_series(9, 1, 1), 2, 2, 0, 0).name
    for name in (orphan, "index/not-ours"):
        target.write(name, io.BytesIO(b""))
    apply_retention(target, Retention(snapshots=1), START + 300)
    series = next(iter(read_catalog(target).series))
    assert [file.last for file in format.list_index(target, series)] == [14, 18, 20]
    assert orphan not in target.objects and "index/not-ours" in target.objects
    assert entries_of(target)[-1].revision == 13 and missing_in(target) == [range(3, 13)]
    write_series(target, START + 1000, range(40, 42), [40])
    apply_retention(target, Retention(snapshots=1), START + 2000)
    assert names_in(target, "index") == ["index/not-ours"]


@pytest.mark.parametrize("seed", range(5))
def test_object_is_skipped_only_if_it_has_no_key_of_the_range(
    target: FakeTarget, seed: int
) -> None:
    rng = random.Random(seed)

    def random_key() -> bytes:
        return bytes(rng.choices(b'\0\n"\\a\x7f\xff', k=rng.randint(1, 3)))

    series = next(iter(read_catalog(target).series))
    file = next(format.list_index(target, series))
    content = index.read(target, file)
    for _ in range(300):
        key = random_key()
        index.write(target, file, replace(content, keys=[key.decode("latin-1")]))
        for keys in (
            one_key(key),
            prefix_range(random_key()),
            KeyRange(random_key(), random_key()),
        ):
            found = index.unpack(format.download_index(target, file), index.search_text(keys))
            assert bool(found and found.entries(keys)) == (key in keys), (key, keys)


def test_search_skips_an_object_of_long_keys_without_holding_them(target: FakeTarget) -> None:
    file = next(format.list_index(target, next(iter(read_catalog(target).series))))
    keys = sorted(random.Random(number).randbytes(100_000) for number in range(20))
    index.write(
        target, file, replace(index.read(target, file), keys=[k.decode("latin-1") for k in keys])
    )
    compressed = format.download_index(target, file)
    tracemalloc.start()
    try:
        assert index.unpack(compressed, index.search_text(one_key(b"/other/key"))) is None
        assert tracemalloc.get_traced_memory()[1] < 200_000
    finally:
        tracemalloc.stop()
    assert index.unpack(compressed, index.search_text(one_key(keys[-1])))
