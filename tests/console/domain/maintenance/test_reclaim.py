"""The estimate of what a compaction frees, compared with the rule itself (spec/kv.md Z3)."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from console.domain.maintenance.plan import Sizes
from console.domain.maintenance.prefixes import Groups, group_of, largest, rolled_up
from console.domain.maintenance.reclaim import Reclaim, record_bytes
from console.domain.maintenance.sizes import PrefixUsage
from console.domain.maintenance.space import Space
from console.domain.records import Event
from tests.console.support.events import history


def removed_bytes(events: list[Event], at: int) -> int:
    """The size of the values and tombstones that a compaction at `at` removes."""
    newest = {event.key: event.revision for event in events if event.revision <= at}
    return sum(
        record_bytes(event.key, 0 if event.is_delete else 3)
        for event in events
        if event.revision <= at and (event.is_delete or event.revision != newest[event.key])
    )


def measured(events: list[Event]) -> Reclaim:
    reclaim = Reclaim(0, events[-1].revision if events else 1)
    for event in events:
        reclaim.add(event)
    reclaim.read_to = reclaim.newest
    return reclaim


KEYS = st.sampled_from([b"/a/1", b"/a/2", b"/b/1", b"c"])


@settings(max_examples=200, deadline=None)
@given(st.lists(st.tuples(KEYS, st.sampled_from([None, b"abc"])), max_size=40), st.integers(0, 42))
def test_estimate_of_freed_space_equals_what_a_compaction_removes(changes, at) -> None:
    events = history(changes)
    reclaim = measured(events)
    assert reclaim.freed_at(min(at, reclaim.newest)) == removed_bytes(events, at)


def test_compaction_estimate_lists_deleted_keys_newest_first() -> None:
    keys = (b"/a", b"/b", b"/c")
    events = history([(key, value) for value in (b"1", None) for key in keys] + [(b"/b", b"2")])
    assert measured(events).lost_at(events[-1].revision) == [b"/c", b"/a"]
    assert measured(events).lost_at(events[3].revision) == [b"/a"]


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
    reclaim = measured(history([(b"k", bytes(1000))] * versions))
    space = Space(Sizes(100 * unit, in_use * unit), quota * unit, reclaim)
    assert space.proposed_revision() == proposed
    assert space.needs_deletions == needs_deletions
    reclaim.newest += 1
    assert (space.proposed_revision(), space.awaits_history) == (0, bool(quota and in_use > 80))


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
