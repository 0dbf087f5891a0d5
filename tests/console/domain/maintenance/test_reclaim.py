"""What a compaction frees (spec/kv.md Z3)."""

from __future__ import annotations

import pytest

from console.domain.maintenance.plan import Sizes
from console.domain.maintenance.prefixes import Groups, group_of, largest, rolled_up
from console.domain.maintenance.reclaim import Reclaim, record_bytes
from console.domain.maintenance.sizes import PrefixUsage
from console.domain.maintenance.space import Space


def test_gain_is_never_overstated_and_unknown_after_the_measurement() -> None:
    reclaim = Reclaim(0, 1000)
    for revision in range(1, 1001):
        reclaim.add(revision, 100)
    assert len(reclaim.steps) < 250
    for revision in range(1, 1001):
        assert 98 * revision <= reclaim.freed_at(revision) <= 100 * revision
    assert reclaim.freed_at(1001) is None


@pytest.mark.parametrize(
    ("in_use", "versions", "quota", "proposed", "needs_deletions"),
    [
        (10, 5, 100, 0, False),  # defragmenting is enough
        (100, 90, 100, 52, False),  # down to half of the quota
        (100, 31, 100, 27, False),  # half is out of reach, and some history stays
        (100, 10, 100, 11, False),  # accepts writes again, but stays almost full
        (100, 2, 100, 0, True),
        (85, 2, 100, 0, False),
        (100, 90, 0, 0, False),  # no history is removed on a guess of the quota
    ],
)
def test_only_as_much_history_as_needed_is_proposed_for_compaction(
    in_use: int, versions: int, quota: int, proposed: int, needs_deletions: bool
) -> None:
    unit = record_bytes(b"k", 1000)
    reclaim = Reclaim(0, versions + 1, live_bytes=(in_use - versions + 1) * unit)
    for revision in range(3, versions + 2):
        reclaim.add(revision, unit)
    space = Space(Sizes(100 * unit, in_use * unit), quota * unit, reclaim)
    assert space.proposed_revision() == proposed
    assert space.needs_deletions == needs_deletions


def test_unused_space_within_pages_is_no_reason_to_delete_or_compact() -> None:
    reclaim = Reclaim(0, 40)
    for revision in range(1, 41):
        reclaim.add(revision, 10)
    space = Space(Sizes(2000, 2000), 1000, reclaim)
    assert not space.needs_deletions
    assert space.current_bytes == 0
    assert (space.size_after_min(40), space.size_after_max(40)) == (0, 1600)
    assert space.proposed_revision() == 0
    assert space.fitting_revision() == 30


def test_keys_are_grouped_by_prefixes_that_end_with_a_slash() -> None:
    key = b"/registry/pods/default/a"
    assert [group_of(key, depth) for depth in range(5)] == [
        b"",
        b"/registry/",
        b"/registry/pods/",
        b"/registry/pods/default/",
        b"/registry/pods/default/",
    ]
    assert group_of(b"plain", 3) == b""
    assert group_of(b"a//b", 2) == b"a//"
    assert group_of(b"/", 2) == b""


def test_size_statistics_merge_prefixes_and_keep_the_total_when_there_are_too_many() -> None:
    groups: Groups[PrefixUsage] = Groups(PrefixUsage, PrefixUsage.add, depth=2, groups_max=10)
    for i in range(100):
        groups.of(b"/%d/%d/x" % (i % 5, i)).writes += 1
    assert groups.depth == 1
    assert sum(item.writes for item in groups.sums.values()) == 100
    assert sorted(groups.sums) == [b"/%d/" % i for i in range(5)]
    for i in range(20):
        groups.of(b"/new%d/x" % i).writes += 1
    assert groups.depth == 0
    assert {k: v.writes for k, v in groups.sums.items()} == {b"": 120}


def test_merging_key_prefix_groups_adds_up_their_statistics() -> None:
    fine = {
        b"/a/b/": PrefixUsage(writes=1),
        b"/a/c/": PrefixUsage(writes=2),
        b"/d/": PrefixUsage(writes=4),
    }
    coarse = rolled_up(fine, 1, PrefixUsage, PrefixUsage.add)
    assert {k: v.writes for k, v in coarse.items()} == {b"/a/": 3, b"/d/": 4}
    assert largest(coarse, lambda item: item.writes, 1) == [(b"/d/", PrefixUsage(writes=4))]
    assert fine[b"/a/b/"].writes == 1  # the original sums are unchanged
