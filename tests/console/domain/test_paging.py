"""Ranges and pages (spec/kv.md §3)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from console.domain.paging import Page
from kvserver.client.key_ranges import FROM_NUL, KeyRange, after, prefix_range

pytestmark = pytest.mark.integration


@given(st.binary(max_size=8), st.binary(min_size=1, max_size=10))
def test_prefix_range_contains_exactly_the_keys_with_the_prefix(prefix: bytes, key: bytes) -> None:
    assert (key in prefix_range(prefix)) == key.startswith(prefix)


@given(st.binary(max_size=6), st.binary(max_size=8))
def test_next_page_starts_directly_after_the_last_key(key: bytes, other: bytes) -> None:
    assert other <= key or other >= after(key)


@pytest.mark.parametrize(
    ("prefix", "expected"),
    [
        (b"/app/", KeyRange(b"/app/", b"/app0")),
        (b"a\xff", KeyRange(b"a\xff", b"b")),
        (b"\xff\xff", KeyRange(b"\xff\xff", FROM_NUL)),
        (b"", KeyRange(FROM_NUL, FROM_NUL)),
    ],
)
def test_prefix_range_has_the_expected_end(prefix: bytes, expected: KeyRange) -> None:
    assert prefix_range(prefix) == expected


def test_later_page_starts_after_the_last_key_of_the_previous_one() -> None:
    assert Page(prefix_range(b"/a/")).start == b"/a/"
    assert Page(prefix_range(b"/a/"), b"/a/x").start == b"/a/x\x00"
