"""An image survives a round trip, and etcd can continue to change it (spec/bbolt.md F14, §6.2).

No tool can check the latter: etcd checks nothing and fails at some later deletion. So the test
checks the rules on every page.
"""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver.storage.bbolt.format import BRANCH, KEY_BYTES_MAX
from kvserver.storage.bbolt.reader import Image, Pair, branch_elements, leaf_elements
from kvserver.storage.bbolt.writer import ImageWriter
from tests.storage.bbolt.images import contents, opened, revision
from tests.support.storage.bbolt_image import write_image

Buckets = dict[bytes, list[Pair]]
PAGE_SIZES = (1024, 4096, 16384)


@st.composite
def buckets(draw: st.DrawFn) -> Buckets:
    """Generate buckets with runs of similar records, which give deep trees with little data."""
    found: Buckets = {}
    for name in draw(st.sets(st.binary(min_size=1, max_size=6), max_size=4)):
        pairs: dict[bytes, bytes] = {}
        for part in range(draw(st.integers(0, 3))):
            key_bytes = draw(st.sampled_from((4, 17, 90, 700, 5000)))
            value_bytes = draw(st.sampled_from((0, 1, 30, 350, 2000, 9000)))
            count = draw(st.integers(0, 1200 if key_bytes + value_bytes < 500 else 25))
            for number in range(count):
                key = b"%c%03d" % (97 + part, number)
                pairs[key.ljust(key_bytes, b"-")] = bytes(value_bytes)
        found[name] = sorted(pairs.items())
    return found


@pytest.mark.integration
@settings(max_examples=60, deadline=None)
@given(buckets(), st.sampled_from(PAGE_SIZES))
def test_written_bbolt_file_is_well_formed_and_reads_back_unchanged(
    tables: Buckets, page_bytes: int
) -> None:
    image = write_image(sorted(tables.items()), page_bytes)
    assert len(image) % page_bytes == 0
    assert contents(image) == tables
    with opened(image) as found:
        assert found.size_bytes == len(image)
        used = walk(found, found.meta.root)
        for bucket in found.buckets():
            if bucket.inline is None:
                used += walk(found, bucket.root_page)
    assert sorted(used) == list(range(2, len(image) // page_bytes))  # every page exactly once


def walk(image: Image, root: int) -> list[int]:
    """Check the branch pages of a tree against the rules that etcd relies on. Return all its page
    numbers."""
    page, flags, count, span = image.page(root)
    used = list(range(root, root + span))
    if flags == BRANCH:
        children = branch_elements(page, count, "", b"", None)
        assert len(children) >= 2, "a branch with a single child"
        for key, child in children:
            assert key == first_key(image, child), "a branch key that is not the first below"
            used += walk(image, child)
    return used


def first_key(image: Image, number: int) -> bytes:
    page, flags, count, _ = image.page(number)
    if flags == BRANCH:
        return branch_elements(page, count, "", b"", None)[0][0]
    return leaf_elements(page, count, "", b"", None)[0][0][0]


@pytest.mark.parametrize("children", range(1, 12))
def test_branch_pages_have_at_least_two_children(children: int) -> None:
    """The keys are so long that only two fit into a branch page (spec/bbolt.md B5)."""
    pairs = [(b"%02d" % n + bytes(1500), bytes(3000)) for n in range(children)]
    image = write_image([(b"b", pairs)])
    with opened(image) as found:
        walk(found, found.buckets()[0].root_page)
    assert contents(image) == {b"b": pairs}


def test_writer_packs_several_two_kilobyte_values_into_one_page() -> None:
    """One value per page would take twice the space (spec/bbolt.md B4)."""
    pairs = [(revision(main), bytes(2048)) for main in range(1, 301)]
    image = write_image([(b"key", pairs)])
    assert len(image) < 1.15 * sum(len(key) + len(value) for key, value in pairs)


def test_written_bbolt_file_does_not_depend_on_the_batch_size() -> None:
    """Pairs added in small slices give the same image, and full pages can be taken immediately."""
    pairs = [(revision(main), bytes(main % 700)) for main in range(1, 3000)]
    writer = ImageWriter()
    writer.begin(b"key")
    taken = []
    for first in range(0, len(pairs), 7):
        writer.add(pairs[first : first + 7])
        assert writer.waiting_bytes <= 64 * 1024  # independent of the database size
        taken.append(writer.take())
    writer.end()
    metas = writer.finish()
    taken.append(writer.take())
    assert metas + b"".join(taken)[len(metas) :] == write_image([(b"key", pairs)])


@pytest.mark.integration
def test_tree_with_four_levels_is_written_with_little_memory(tmp_path: Path) -> None:
    """Pages of 1 kB give four levels without a million records (spec/bbolt.md case 11)."""
    path = tmp_path / "image"
    writer = ImageWriter(1024)
    writer.begin(b"key")
    tracemalloc.start()
    with path.open("wb") as file:
        for first in range(1, 25_001, 100):
            writer.add([(revision(main), bytes(350)) for main in range(first, first + 100)])
            file.write(writer.take())
        writer.end()
        metas = writer.finish()
        file.write(writer.take())
        file.seek(0)
        file.write(metas)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 1_000_000 < path.stat().st_size / 9
    with opened(path.read_bytes()) as found:
        found.check()
        (bucket,) = found.buckets()
        assert height(found, bucket.root_page) == 4
        assert sum(len(pairs) for pairs in bucket.items()) == 25_000


def height(image: Image, number: int) -> int:
    page, flags, count, _ = image.page(number)
    if flags != BRANCH:
        return 1
    return 1 + height(image, branch_elements(page, count, "", b"", None)[0][1])


@pytest.mark.parametrize("keys", [(b"b", b"a"), (b"a", b"a"), (b"",), (bytes(KEY_BYTES_MAX + 1),)])
def test_unsorted_empty_or_too_long_keys_are_rejected(keys: tuple[bytes, ...]) -> None:
    """Keys must ascend strictly and be neither empty nor too long (spec/bbolt.md F12)."""
    with pytest.raises(ValueError, match="out of order or too long"):
        write_image([(b"b", [(key, b"") for key in keys])])
