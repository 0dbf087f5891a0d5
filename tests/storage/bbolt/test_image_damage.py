"""A damaged or malicious image causes an `ImageError`, never a crash or a wrong result
(spec/bbolt.md §6.9)."""

from __future__ import annotations

import struct
from itertools import islice

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver.storage.bbolt import reader
from kvserver.storage.bbolt.format import BUCKET, HEADER, LEAF, ImageError
from kvserver.storage.bbolt.reader import Pair
from kvserver.storage.bbolt.status import image_status
from tests.storage.bbolt.images import (
    contents,
    header,
    opened,
    put,
    revision,
    store_image,
    with_header,
    with_meta,
)
from tests.support.storage.bbolt_image import write_image

RECORDS: list[Pair] = [(revision(main), b"z" * 300) for main in range(2, 2002)]
TREE = write_image([(b"key", RECORDS)])
"""An image with leaves, branch pages 126 and 170, their parent 171 and the root leaf 172 (vector E
of spec/bbolt.md §4)."""
LEAF_PAGE, BRANCH_PAGE, TOP_PAGE, ROOT_PAGE = 2, 126, 171, 172
ROOT_ONLY = write_image([(b"b", [(b"k1", b"v1"), (b"k2", b"value2")])])


def refusal(content: bytes) -> str:
    with pytest.raises(ImageError) as refused, opened(content) as image:
        image.check()
    return str(refused.value)


@pytest.mark.parametrize("page", [0, 1])
def test_one_damaged_meta_page_is_tolerated(page: int) -> None:
    """If page 0 is damaged, the reader has to detect the page size (spec/bbolt.md F5)."""
    for page_bytes in (1024, 4096, 65536):
        content = write_image([(b"b", RECORDS[:50])], page_bytes)
        assert contents(put(content, page * page_bytes + 20, b"\xff")) == {b"b": RECORDS[:50]}


def test_valid_meta_page_with_the_higher_txid_is_used() -> None:
    """The newer meta may be in either page (spec/bbolt.md F5, F6)."""
    stale = with_meta(with_meta(TREE, 1, txid=9), 0, root=ROOT_PAGE + 1)
    assert contents(stale) == {b"key": RECORDS}


def test_files_that_are_not_bbolt_databases_are_rejected() -> None:
    """The messages are bbolt's, because operators search for them (spec/bbolt.md F5)."""
    both = put(put(ROOT_ONLY, 16, b"\0"), 4096 + 16, b"\0")
    assert refusal(both) == "invalid database"
    assert refusal(put(put(ROOT_ONLY, 60, b"\1"), 4096 + 60, b"\1")) == "checksum error"
    assert refusal(put(put(ROOT_ONLY, 20, b"\3"), 4096 + 20, b"\3")) == "version mismatch: 3"
    big_endian = bytes.fromhex("ed0cdaed")
    swapped = put(put(ROOT_ONLY, 16, big_endian), 4096 + 16, big_endian)
    assert "big-endian" in refusal(swapped)
    assert refusal(b"") == refusal(b"short") == "invalid database: too short"
    assert refusal(bytes(100_000)) == "invalid database"


def test_truncated_file_is_rejected_at_once() -> None:
    """etcd's tools crash on such a file (spec/bbolt.md F16)."""
    assert "the file ends after" in refusal(TREE[:-1])
    assert "the file ends after" in refusal(with_meta(TREE, 0, high_water=10**6))


def test_bbolt_file_with_trailing_bytes_is_accepted() -> None:
    """A file from a data directory has unused space at its end (spec/bbolt.md F7)."""
    assert contents(TREE + bytes(999_936)) == {b"key": RECORDS}


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (with_meta(TREE, 0, root=1), "the root page 1 is out of range"),
        (with_meta(TREE, 0, root=LEAF_PAGE), "its root must contain only buckets"),
        (with_header(TREE, LEAF_PAGE, id=3), "page 2: its header has the ID 3"),
        (with_header(TREE, LEAF_PAGE, flags=0x10), "page 2: flags 0x10"),
        (with_header(TREE, LEAF_PAGE, flags=3), "page 2: flags 0x3"),
        (with_header(TREE, LEAF_PAGE, count=300), "page 2: invalid element count 300"),
        (with_header(TREE, LEAF_PAGE, overflow=10**6), "page 2: overflow 1000000"),
        (with_header(TREE, LEAF_PAGE, overflow=1), "page 3: the page is used twice"),
        (with_header(TREE, BRANCH_PAGE, count=0), "page 126: invalid element count 0"),
        (put(TREE, TOP_PAGE * 4096 + 24, struct.pack("<Q", 999)), "page 999: there is no such"),
        (put(TREE, TOP_PAGE * 4096 + 24, struct.pack("<Q", 1)), "page 1: there is no such page"),
        (put(TREE, TOP_PAGE * 4096 + 24, struct.pack("<Q", 170)), "page 170|used twice"),
        (
            put(TREE, TOP_PAGE * 4096 + 24, struct.pack("<Q", TOP_PAGE)),
            "page 171: the page is used twice",
        ),
        (put(TREE, LEAF_PAGE * 4096 + 20, b"\xff\xff"), "page 2: a key or value is out of bounds"),
        (put(TREE, LEAF_PAGE * 4096 + 20, bytes(4)), "page 2: a key or value is out of bounds"),
        (
            put(TREE, BRANCH_PAGE * 4096 + 16, b"\xff\xff"),
            "page 126: a key or value is out of bounds",
        ),
        (put(TREE, LEAF_PAGE * 4096 + 4096 - 800, b"\xff" * 700), "page 2: .*order|bounds"),
    ],
)
def test_each_kind_of_damage_is_reported_with_its_page_number(content: bytes, words: str) -> None:
    with pytest.raises(ImageError, match=words), opened(content) as image:
        image.check()


def test_cycle_of_pages_is_detected() -> None:
    """A branch page that is its own child is reported as used twice."""
    looped = put(TREE, TOP_PAGE * 4096 + 24, struct.pack("<Q", TOP_PAGE))
    with pytest.raises(ImageError, match=r"used twice"), opened(looped) as image:
        for bucket in image.buckets():
            for _ in bucket.items():
                pass


def test_two_buckets_that_share_pages_are_rejected() -> None:
    """Shared pages could make the time to read an image quadratic (spec/bbolt.md F15)."""
    content = write_image([(b"a", RECORDS[:40]), (b"b", RECORDS[:40])])
    with opened(content) as image:
        first, second = image.buckets()
        shared = content.replace(BUCKET.pack(second.root_page, 0), BUCKET.pack(first.root_page, 0))
    assert "used twice" in refusal(shared)


def test_damaged_inline_bucket_is_rejected() -> None:
    start = ROOT_ONLY.index(HEADER.pack(0, LEAF, 2, 0), 0x2010)
    assert "2" in str(header(ROOT_ONLY, 2))
    for damage in (HEADER.pack(0, 1, 2, 0), HEADER.pack(0, LEAF, 200, 0), HEADER.pack(0, 2, 2, 9)):
        assert "inline bucket b'b'" in refusal(put(ROOT_ONLY, start, damage))
    cut = put(ROOT_ONLY, 0x2010 + 12, struct.pack("<I", 20))  # the value ends inside its page
    assert "cut off" in refusal(cut)


def test_nested_bucket_is_read() -> None:
    """etcd creates no nested buckets, but the format allows them."""
    inner = BUCKET.pack(0, 0) + HEADER.pack(0, LEAF, 0, 0)
    content = bytearray(write_image([(b"outer", [(b"in", inner), (b"x", b"y" * 2000)])]))
    content[2 * 4096 + 16] = 1  # the first element of the leaf is a bucket
    assert contents(bytes(content)) == {b"outer": [(b"x", b"y" * 2000)]}
    with opened(bytes(content)) as image:
        (outer,) = image.buckets()
        assert [bucket.name for bucket in outer.buckets()] == [b"in"]


SMALL = store_image({"key": RECORDS[:40], "lease": [(b"l%d" % n, b"") for n in range(9)]})


@pytest.mark.integration
@settings(max_examples=400, deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(0, len(SMALL) - 1), st.binary(min_size=1, max_size=8)), max_size=4
    ),
    st.integers(0, len(SMALL)),
    st.booleans(),
)
def test_randomly_damaged_bbolt_file_raises_no_error_other_than_image_error(
    changes: list[tuple[int, bytes]], length: int, is_cut: bool
) -> None:
    """Fuzzing: only ImageError is raised, and reads stay within the file."""
    content = SMALL
    for offset, data in changes:
        content = put(content, offset, data)[: len(SMALL)]
    if is_cut:
        content = content[:length]
    try:
        with opened(content) as image:
            status = image_status(image)
            image.check()
    except ImageError:
        return
    assert status.total_bytes <= len(content)


@pytest.mark.integration
@settings(max_examples=300, deadline=None)
@given(st.data())
def test_randomly_damaged_page_headers_raise_no_error_other_than_image_error(
    data: st.DataObject,
) -> None:
    """Like the previous test, but the damage targets page headers and element arrays of a deep
    tree."""
    content = TREE
    for _ in range(data.draw(st.integers(1, 3))):
        page = data.draw(st.sampled_from((0, 1, 2, 3, 125, 126, 127, 170, 171, 172)))
        offset = data.draw(st.integers(0, 95))
        value = data.draw(st.sampled_from((0, 1, 2, 3, 4, 16, 126, 170, 171, 172, 255)))
        content = put(content, page * 4096 + offset, bytes([value]))
    try:
        with opened(content) as image:
            image_status(image)
    except ImageError:
        return


@pytest.mark.integration
@given(st.binary(max_size=300), st.integers(0, 3))
def test_reader_rejects_a_file_of_random_bytes(noise: bytes, pages: int) -> None:
    with pytest.raises(ImageError), opened(noise + bytes(pages * 4096)):
        pass


def test_reader_rejects_a_page_that_claims_a_huge_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sparse file can declare a huge page, so the reader limits the size to bound its memory."""
    content = write_image([(b"b", [(b"k", bytes(10_000))])])
    assert contents(content) == {b"b": [(b"k", bytes(10_000))]}
    monkeypatch.setattr(reader, "IMAGE_PAGE_RUN_BYTES_MAX", 8192)
    assert refusal(content) == "corrupt image, page 2: overflow 2 is too large"


@pytest.mark.parametrize("child", [TOP_PAGE, BRANCH_PAGE])
def test_iteration_over_a_page_that_is_referenced_twice_fails(child: int) -> None:
    second_child = TOP_PAGE * 4096 + HEADER.size + 16 + 8
    with opened(put(TREE, second_child, struct.pack("<Q", child))) as image:
        [bucket] = image.buckets()
        for walk in (bucket.pages(), bucket.items(), bucket.descending()):
            with pytest.raises(ImageError):
                list(islice(walk, 10 * len(RECORDS)))


def test_bbolt_file_with_overlapping_page_elements_is_rejected() -> None:
    """Otherwise thousands of elements could each return a copy of one very long value."""
    first_value_bytes = LEAF_PAGE * 4096 + HEADER.size + 12
    assert "is out of bounds" in refusal(put(TREE, first_value_bytes, struct.pack("<I", 1000)))


def test_bbolt_file_with_too_many_buckets_is_rejected() -> None:
    content = write_image([(b"%05d" % number, []) for number in range(reader.BUCKETS_MAX + 1)])
    assert "buckets" in refusal(content)
