"""Parsing and merging of a watch's ranges and positions, without a server."""

from __future__ import annotations

import pytest
from django.http import QueryDict
from django.test import RequestFactory
from hypothesis import given
from hypothesis import strategies as st

from console.cluster_api.feed import Connection
from console.domain.history.cursors import (
    Cursor,
    InvalidPosition,
    Position,
    merge_overlapping,
    pack,
    unpack,
)
from console.domain.paging import EVERYTHING
from console.pages.watch.context import Chip, chips_of
from console.pages.watch.forms import WatchForm
from console.pages.watch.scope import RANGES_MAX, label, pairs_of
from kvserver.client.key_ranges import FROM_NUL, KeyRange, one_key, prefix_range

KEYS = st.binary(min_size=1, max_size=2).map(lambda key: bytes(b % 4 for b in key))
RANGES = st.one_of(
    KEYS.map(prefix_range),
    KEYS.map(one_key),
    st.tuples(KEYS, KEYS).map(lambda two: KeyRange(min(two), max(two) + b"\x00")),
    st.just(EVERYTHING),
)


def form(query: str) -> WatchForm:
    return WatchForm(RequestFactory().get(f"/?{query}"))


@pytest.mark.parametrize(
    ("query", "ranges"),
    [
        ("", (EVERYTHING,)),
        ("prefix=", (EVERYTHING,)),
        ("prefix=a", (KeyRange(b"a", b"b"),)),
        ("key=a", (KeyRange(b"a", b"a\x00"),)),
        ("key=a&end=c", (KeyRange(b"a", b"c"),)),
        ("key=&end=c", (KeyRange(FROM_NUL, b"c"),)),
        (r"key=a&end=\x00", (KeyRange(b"a", FROM_NUL),)),
        ("key=a&end=&key=b&end=d", (KeyRange(b"a", b"a\x00"), KeyRange(b"b", b"d"))),
        ("prefix=b&prefix=a&prefix=ab", (KeyRange(b"a", b"b"), KeyRange(b"b", b"c"))),
    ],
)
def test_all_forms_of_watch_ranges_are_parsed(query: str, ranges: tuple[KeyRange, ...]) -> None:
    assert form(query).scope.watched == ranges
    assert not form(query).errors


@pytest.mark.parametrize("query", ["prefix=%5C", "key=c&end=a", "show=x", "text=%5C"])
def test_invalid_watch_parameter_is_reported_and_valid_ranges_are_kept(query: str) -> None:
    found = form("prefix=ok&" + query)
    assert len(found.errors) == 1
    assert found.scope.requested == (prefix_range(b"ok"),)


def test_number_of_watched_ranges_is_limited() -> None:
    found = form("&".join(f"prefix={number}" for number in range(RANGES_MAX + 1)))
    assert len(found.scope.requested) == RANGES_MAX
    assert found.errors


@pytest.mark.integration
@given(st.lists(RANGES, max_size=5, unique=True))
def test_watched_ranges_and_filter_round_trip_through_the_url(requested: list[KeyRange]) -> None:
    query = QueryDict(mutable=True)
    for keys in requested:
        for name, value in pairs_of(keys):
            query.appendlist(name, value)
    # prefixes are read before exact ranges: the same ranges, perhaps in another order
    assert set(form(query.urlencode()).scope.requested) == set(requested)
    assert len({label(keys) for keys in requested}) == len(requested)


@pytest.mark.integration
@given(st.lists(RANGES, max_size=5), KEYS)
def test_union_of_ranges_covers_each_key_exactly_once(ranges: list[KeyRange], key: bytes) -> None:
    merged = merge_overlapping(ranges)
    assert sum(key in keys for keys in merged) == any(key in keys for keys in ranges)
    assert not any(a.overlaps(b) for n, a in enumerate(merged) for b in merged[:n])


@pytest.mark.integration
@given(
    st.lists(st.tuples(RANGES, st.integers(1, 2**63 - 1)), max_size=4),
    st.tuples(*[st.integers(0, 2**53)] * 3),
)
def test_watch_resume_position_survives_encoding_and_decoding(cursors, counted) -> None:
    position = Position(tuple(Cursor(*cursor) for cursor in cursors), counted)
    assert unpack(pack(position)) == position


@pytest.mark.parametrize(
    "text",
    [
        None,
        5,
        "",
        "[]",
        "{}",
        '{"at": 5}',
        '{"at": [["zz", "00", "1"]], "counted": ["0", "0", "0"]}',
        '{"at": [["00", "00", 1]], "counted": ["0", "0", "0"]}',
        '{"at": [], "counted": ["0"]}',
        '{"at": [], "counted": ["-1", "0", "0"]}',
        "[" * 10_000,
    ],
)
def test_invalid_watch_position_is_rejected(text: object) -> None:
    with pytest.raises(InvalidPosition):
        unpack(text)


def test_watch_ranges_with_the_same_state_share_one_status_label() -> None:
    live = (prefix_range(b"a"), Connection("live", 3))
    back = (prefix_range(b"b"), Connection("resuming", 7, "no endpoint answers"))
    gone = (one_key(b"c"), Connection("stopped", 9, "permission denied"))
    assert chips_of([live, live]) == [Chip("on", "live")]
    assert chips_of([back]) == [Chip("poll", "resuming from 7")]
    assert chips_of([gone]) == [Chip("off", "stopped: permission denied")]
    assert chips_of([live, back, gone]) == [
        Chip("on", "1 of 3 live"),
        Chip("off", "stopped: permission denied", "c"),
        Chip("poll", "resuming from 7", "b…"),
    ]
