"""The estimate of what a compaction frees, compared with the rule itself (spec/kv.md Z3)."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from console.domain.maintenance.prefixes import Groups, group_of, largest, rolled_up
from console.domain.maintenance.reclaim import Freed, Reclaim, suggestions
from console.domain.records import Event
from tests.console.support.events import history


def removed(events: list[Event], at: int) -> tuple[int, int]:
    """Count the values and tombstones that a compaction at `at` removes (spec/kv.md Z3)."""
    newest = {event.key: event.revision for event in events if event.revision <= at}
    gone = [
        event
        for event in events
        if event.revision <= at and (event.is_delete or event.revision != newest[event.key])
    ]
    return sum(1 for e in gone if not e.is_delete), sum(1 for e in gone if e.is_delete)


KEYS = st.sampled_from([b"/a/1", b"/a/2", b"/b/1", b"c"])


@settings(max_examples=200, deadline=None)
@given(
    st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=4)), max_size=40),
    st.integers(0, 42),
    st.integers(0, 42),
)
def test_estimate_of_freed_space_equals_what_a_compaction_removes(changes, first, at) -> None:
    # Also after an earlier compaction, which leaves one version of each key.
    events = history(changes)
    first = min(first, at)
    counted = Freed()
    for low, high in ((0, first), (first, at)):
        reclaim = Reclaim()
        reclaim.feed(e for e in events if low < e.revision <= high)
        counted.add(reclaim.total)
        assert sum(item.records for item in reclaim.groups.values()) == reclaim.total.records
    assert (counted.versions, counted.tombstones) == removed(events, at)


def test_compaction_estimate_lists_deleted_keys_newest_first() -> None:
    events = history(
        [
            (b"/a", b"12345"),
            (b"/b", b"1"),
            (b"/c", b"1"),
            (b"/a", None),
            (b"/b", None),
            (b"/c", None),
            (b"/b", b"again"),
        ]
    )
    reclaim = Reclaim()
    reclaim.feed(events)
    assert reclaim.lost_count == 2
    assert [(item.key, item.size_bytes) for item in reclaim.lost(5)] == [(b"/c", 1), (b"/a", 5)]
    assert [item.key for item in reclaim.lost(1)] == [b"/c"]


def test_compaction_estimate_has_no_size_for_a_deleted_value_that_is_already_compacted() -> None:
    # The first retained event may have no previous value (spec/watch.md). A deletion then frees
    # only its tombstone.
    reclaim = Reclaim()
    reclaim.add(Event(9, b"/a", True, None, None))
    assert (reclaim.total.versions, reclaim.total.tombstones) == (0, 1)
    assert reclaim.lost(1)[0].size_bytes is None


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
    groups: Groups[Freed] = Groups(Freed, Freed.add, depth=2, groups_max=10)
    for i in range(100):
        groups.of(b"/%d/%d/x" % (i % 5, i)).versions += 1
    assert groups.depth == 1
    assert sum(item.versions for item in groups.sums.values()) == 100
    assert sorted(groups.sums) == [b"/%d/" % i for i in range(5)]
    for i in range(20):
        groups.of(b"/new%d/x" % i).versions += 1
    assert groups.depth == 0
    assert {k: v.versions for k, v in groups.sums.items()} == {b"": 120}


def test_merging_key_prefix_groups_adds_up_their_statistics() -> None:
    fine = {b"/a/b/": Freed(1), b"/a/c/": Freed(2), b"/d/": Freed(4)}
    coarse = rolled_up(fine, 1, Freed, Freed.add)
    assert {k: v.versions for k, v in coarse.items()} == {b"/a/": 3, b"/d/": 4}
    assert largest(coarse, lambda item: item.versions, 1) == [(b"/d/", Freed(4))]
    assert fine[b"/a/b/"].versions == 1  # the original sums are unchanged


def test_suggested_compact_revisions_are_in_the_retained_history() -> None:
    known = [("keep 24 h", 500), ("keep 1 h", 40)]
    found = [(item.text, item.revision) for item in suggestions(5000, 100, known)]
    assert found == [("keep 24 h", 500), ("keep 1 000 revisions", 4000)]
    assert suggestions(7, 7, ()) == []
