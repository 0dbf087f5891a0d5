"""The search for the changes around a time."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.admin.history.changes_service import AdjacentChanges, changes_around, find_revision
from kvserver.proto.changes_pb2 import Author, AuthorsResponse

READS_MAX = 12
START = 1_800_000_000
WRONG_TIMES = [60, START - 3600, START + 10**9]


def search(seconds: float, revisions: range, time_of: Callable[[int], int]) -> AdjacentChanges:
    reads = 0

    def read(wanted: Iterable[int]) -> dict[int, Author]:
        nonlocal reads
        reads += 1
        assert reads <= READS_MAX
        return {number: Author(revision=number, time=time_of(number)) for number in wanted}

    return changes_around(seconds, revisions, read)


@pytest.mark.integration
@given(st.lists(st.tuples(st.integers(1, 9), st.booleans())), st.integers(1, 10))
def test_newest_earlier_change_is_chosen_despite_gaps(
    changes: list[tuple[int, bool]], seconds: int
) -> None:
    times = [time if is_recorded else 0 for time, is_recorded in sorted(changes)]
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


@pytest.mark.parametrize("wrong_time", WRONG_TIMES)
@pytest.mark.parametrize("wrong", range(2, 12))
def test_wrongly_dated_write_affects_only_the_times_next_to_it(wrong: int, wrong_time: int) -> None:
    def time_of(revision: int) -> int:
        return wrong_time if revision == wrong else START + 100 * revision

    for current in range(13):
        found = search(START + 100 * current + 50, range(14), time_of)
        if wrong in (current, current + 1):
            assert found.unknown == range(wrong, wrong + 1)
        else:
            assert (found.revision, found.latest) == (current, current)


@pytest.mark.integration
@pytest.mark.parametrize("error", [-START + 1, -1500, 1500, 10**9])
@pytest.mark.parametrize("wrong", [500_000, 502_000, 999_999])
def test_wrong_time_in_a_sample_of_a_long_history_is_ignored(wrong: int, error: int) -> None:
    """The first step reads every 2,000th revision, so an error of 1,500 s fits their order."""
    found = search(START + 501_000.5, range(10**6), lambda n: START + n + error * (n == wrong))
    assert (found.revision, found.latest) == (501_000, 501_000)


@pytest.mark.parametrize(
    ("times", "seconds", "unknown"),
    [
        ([50, 100, 200, 1, 1, 300, 400], 250, range(3, 5)),
        ([100, 1, 300], 250, range(2)),
        ([100, 200, 300, 1, 1, 400], 250, range(2, 2)),
        ([100, 200, 1], 250, range(2, 3)),
        ([100, 300, 200, 400], 250, range(1, 3)),
        ([300, 1], 250, range(2)),
        ([10, 101, 101, 100, 300], 250, range(4, 4)),
    ],
    ids=[
        "at the time",
        "tie",
        "after the time",
        "newest wrong",
        "swapped",
        "no majority",
        "clocks differ by a second",
    ],
)
def test_only_revisions_with_contradictory_times_are_uncertain(
    times: list[int], seconds: int, unknown: range
) -> None:
    found = search(seconds, range(len(times)), times.__getitem__).unknown
    assert (found.start, found.stop) == (unknown.start, unknown.stop)


def test_write_dated_like_an_earlier_write_of_a_busy_cluster_is_ignored() -> None:
    found = search(START + 50.5, range(100), lambda n: START + (20 if n == 80 else n))
    assert (found.revision, found.latest) == (50, 50)


def find(seconds: float, times: list[int], monkeypatch: pytest.MonkeyPatch) -> AdjacentChanges:
    """Search records that begin at revision 2, one day after START."""
    monkeypatch.setattr("kvserver.platform.clock.SystemClock.wall", lambda _: START + 86_400)

    def ask(request):
        authors = [Author(revision=n, time=times[n - 2]) for n in request.revisions]
        return [SimpleNamespace(response=AuthorsResponse(authors=authors), failure=None)]

    return find_revision(ask, seconds, len(times) + 1)


@pytest.mark.parametrize("wrong_time", [60, START + 90_000])
@pytest.mark.parametrize("position", [0, 1, 3, 4])
def test_impossible_times_are_ignored_although_they_are_the_majority(
    position: int, wrong_time: int, monkeypatch
) -> None:
    times = [START, START + 100, START + 200, START + 300]
    times[position:position] = [wrong_time] * 20
    found = find(START + 150, times, monkeypatch)
    assert times[found.revision - 2] == START + 100
    assert not (found.unknown or found.is_disputed)


def test_clocks_that_were_never_set_still_give_times(monkeypatch) -> None:
    assert find(150, [100, 200], monkeypatch).revision == 2


@pytest.mark.parametrize(
    ("minutes", "minute", "is_disputed"),
    [
        pytest.param([0, 61, 62, 63, 64, 5, 7], 6, True, id="the majority was an hour ahead"),
        pytest.param([0, 61, 62, 63, 64, 5, 7], 70, False, id="after that hour"),
        pytest.param([60, 61, 63, 4, 5, 6, 7, 68], 62, True, id="the majority was behind"),
        pytest.param([60, 61, 63, 4, 65, 66], 62, True, id="a single write"),
        pytest.param([*[0] * 9000, 61, 63, *[4] * 40, *[65] * 50], 62, True, id="between samples"),
    ],
)
def test_result_is_disputed_if_an_overruled_record_would_change_it(
    minutes: list[int], minute: int, is_disputed: bool, monkeypatch
) -> None:
    found = find(START + 60 * minute, [START + 60 * each for each in minutes], monkeypatch)
    assert found.is_disputed == is_disputed
