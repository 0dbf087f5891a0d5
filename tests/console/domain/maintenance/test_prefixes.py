"""Grouping keys by prefix for the size scan."""

from __future__ import annotations

from console.domain.maintenance.prefixes import Groups, group_of, largest, rolled_up
from console.domain.maintenance.sizes import PrefixUsage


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


def test_size_statistics_merge_prefixes_and_keep_the_total_when_there_are_too_many(monkeypatch):
    monkeypatch.setattr("console.domain.maintenance.prefixes.GROUPS_MAX", 10)
    groups = Groups()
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
    coarse = rolled_up(fine, 1)
    assert {k: v.writes for k, v in coarse.items()} == {b"/a/": 3, b"/d/": 4}
    assert largest(coarse, lambda item: item.writes)[0] == (b"/d/", PrefixUsage(writes=4))
    assert fine[b"/a/b/"].writes == 1  # the original sums are unchanged
