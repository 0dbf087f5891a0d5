"""Sets of keys as intervals (spec/auth.md §1, §4, §9)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.auth.intervals import Intervals, is_valid_grant
from kvserver.auth.user_permissions import UserPermissions
from tests.auth.fakes import permission
from tests.support.access.model import AuthModel

pytestmark = pytest.mark.integration

KeyRange = tuple[bytes, bytes]
POINT, OPEN = b"", b"\x00"

keys = st.text("ab", min_size=1, max_size=2).map(str.encode) | st.just(b"a\x00")
key_ranges = st.tuples(keys, keys | st.sampled_from([POINT, OPEN]))
valid_ranges = key_ranges.filter(
    lambda key_range: key_range[1] in (POINT, OPEN) or key_range[0] < key_range[1]
)


@pytest.mark.parametrize(
    ("grants", "requested", "allowed"),
    [
        ([(b"a", b"c"), (b"c", b"e")], (b"a", b"e"), True),  # case 6
        ([(b"a", b"c"), (b"d", b"e")], (b"a", b"e"), False),
        ([(b"a", b"d"), (b"c", b"e")], (b"b", b"e"), True),
        ([(b"a", POINT)], (b"a", POINT), True),
        ([(b"a", POINT)], (b"a", b"b"), False),
        ([(b"a", POINT)], (b"a", b"a\x00"), True),  # literally the same keys
        ([(b"a", POINT), (b"a\x00", b"b")], (b"a", b"b"), True),
        ([(b"a", POINT), (b"b", b"c")], (b"a", b"c"), False),
        ([(b"a", b"c")], (b"b", OPEN), False),  # an open end needs an open grant
        ([(b"b", OPEN)], (b"c", OPEN), True),
        ([(b"b", OPEN)], (b"a", OPEN), False),
        ([(b"a", b"b"), (b"b", OPEN)], (b"a", OPEN), True),
        ([(b"b", OPEN)], (b"z", POINT), True),
        ([(b"b", OPEN), (b"c", b"d")], (b"c", b"x"), True),
        ([(b"\x00", OPEN)], (b"\x00", OPEN), True),
        ([(b"a", OPEN)], (b"\x00", OPEN), False),
        ([], (b"a", POINT), False),
        ([(b"c", b"a")], (b"b", POINT), False),  # old releases stored inverted grants
        ([(b"", OPEN), (b"", b"c")], (b"b", POINT), False),  # and grants without a key
        ([(b"a", b"c")], (b"c", POINT), False),
    ],
)
def test_union_covers_adjacent_intervals(
    grants: list[KeyRange], requested: KeyRange, allowed: bool
) -> None:
    assert Intervals(grants).covers(*requested) is allowed


@pytest.mark.parametrize(
    ("grants", "requested", "allowed"),
    [
        ([(b"a", b"z")], (b"f", b"c"), True),
        ([(b"c", b"z")], (b"f", b"c"), True),
        ([(b"a", b"f")], (b"f", b"c"), False),
        ([(b"c", b"d")], (b"c", b"c"), True),
        ([(b"e", POINT)], (b"e", b"a"), True),
        ([(b"d", OPEN)], (b"f", b"c"), True),
        ([(b"g", OPEN)], (b"f", b"c"), False),
        ([], (b"f", b"c"), False),
    ],
)
def test_range_whose_end_is_before_its_start_requires_a_permission_for_its_start_key(
    grants: list[KeyRange], requested: KeyRange, allowed: bool
) -> None:
    assert allows(grants, requested) is allowed


def allows(grants: list[KeyRange], requested: KeyRange, version: tuple[int, int] = (3, 7)) -> bool:
    permissions = UserPermissions(
        False, [permission(0, *grant) for grant in grants], lambda: version
    )
    return permissions.allows(False, *requested)


@pytest.mark.parametrize(
    ("grants", "requested", "since_3_7", "before"),
    [
        ([(b"a", b"b"), (b"w", b"x")], (b"w", b"0"), False, False),
        ([(b"w", b"x"), (b"a", b"b")], (b"w", b"0"), True, True),
        ([(b"a", b"b"), (b"w", b"x")], (b"w", b"c"), True, True),
        ([(b"c", b"e"), (b"c", POINT), (b"l", b"n")], (b"d", b"b"), True, False),
        ([(b"d", b"f"), (b"f", b"h"), (b"f", POINT)], (b"g", b"a"), False, True),
    ],
)
def test_permission_check_of_an_inverted_range_matches_etcd(
    grants: list[KeyRange], requested: KeyRange, since_3_7: bool, before: bool
) -> None:
    assert (allows(grants, requested), allows(grants, requested, (3, 6))) == (since_3_7, before)


@given(st.lists(valid_ranges, max_size=6), valid_ranges)
def test_intervals_cover_a_range_if_they_contain_every_key_of_it(
    grants: list[KeyRange], requested: KeyRange
) -> None:
    model = AuthModel(users={"u": {"r"}}, roles={"r": [(grant, 0) for grant in grants]})
    assert Intervals(grants).covers(*requested) is model.may("u", False, *requested)


@given(st.lists(key_ranges, max_size=6), key_ranges)
def test_range_is_allowed_only_if_permissions_cover_all_its_keys(
    grants: list[KeyRange], requested: KeyRange
) -> None:
    model = AuthModel(users={"u": {"r"}}, roles={"r": [(grant, 0) for grant in grants]})
    if allows(grants, requested):
        assert model.may("u", False, *requested)


@pytest.mark.parametrize(
    ("key", "end", "is_valid"),
    [
        (b"a", b"", True),
        (b"a", b"b", True),
        (b"a", OPEN, True),
        (b"\x00", OPEN, True),
        (b"", b"", False),
        (b"", OPEN, False),
        (b"b", b"a", False),
        (b"a", b"a", False),
    ],
)
def test_permission_for_an_invalid_key_range_cannot_be_granted(
    key: bytes, end: bytes, is_valid: bool
) -> None:
    # §4, "Invalid range at grant"; case 23.
    assert is_valid_grant(key, end) is is_valid


@given(st.lists(key_ranges, max_size=4), st.sets(keys).map(sorted))
def test_first_missing_returns_the_first_key_outside_the_intervals(
    grants: list[KeyRange], requested: list[bytes]
) -> None:
    granted = Intervals(grants)
    missing = (key for key in requested if not granted.covers(key, POINT))
    assert granted.first_missing(requested) == next(missing, None)
