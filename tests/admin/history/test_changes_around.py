"""The search for the changes around a time."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.admin.history.changes_service import AdjacentChanges, changes_around
from kvserver.proto.changes_pb2 import Author

READS_MAX = 12


def search(seconds: float, revisions: range, time_of: Callable[[int], int]) -> AdjacentChanges:
    reads = 0

    def read(wanted: Iterable[int]) -> dict[int, Author]:
        nonlocal reads
        reads += 1
        assert reads <= READS_MAX
        return {number: Author(revision=number, time=time_of(number)) for number in wanted}

    return changes_around(seconds, revisions, read)


@given(st.lists(st.integers(0, 9)), st.integers(1, 10))
def test_newest_earlier_change_is_chosen_despite_gaps_and_wrong_clocks(
    times: list[int], seconds: int
) -> None:
    found = search(seconds, range(len(times)), times.__getitem__)
    before = max((n for n, time in enumerate(times) if 0 < time < seconds), default=-1)
    after = min((n for n, time in enumerate(times) if time and n > before), default=len(times))
    assert (found.unknown.start, found.unknown.stop) == (before + 1, after)
    assert (found.before is None, found.after is None) == (before < 0, after == len(times))


@pytest.mark.parametrize("recorded", [10**9, 10**6, 50])
def test_long_history_whose_old_records_are_gone_takes_few_reads(recorded: int) -> None:
    end = 10**9
    wanted = end - recorded + 17
    found = search(wanted + 0.5, range(2, end), lambda n: n if n >= end - recorded else 0)
    assert found.before and found.before.revision == wanted and not found.unknown
