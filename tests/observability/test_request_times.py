"""The histograms of request durations (spec/observability.md §2.1)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.observability.request_times import QUICK_SECONDS, RequestTimes

pytestmark = pytest.mark.integration

quick_reads = st.lists(st.floats(0, 0.999).map(lambda share: share * QUICK_SECONDS), max_size=5)


@given(st.lists(quick_reads, max_size=3))
def test_quick_reads_added_together_give_the_same_histograms_as_observing_each(
    scrapes: list[list[float]],
) -> None:
    together, each = RequestTimes(), RequestTimes()
    for durations in scrapes:
        for seconds in durations:
            each.range_(True).observe(seconds)
            each.request("Range", True).observe(seconds)
        together.quick_reads += len(durations)
        together.quick_read_seconds += sum(durations)
        together.flush_quick_reads()
    for actual, expected in (
        (together.range_(True), each.range_(True)),
        (together.request("Range", True), each.request("Range", True)),
    ):
        assert actual.counts == expected.counts
        assert actual.sum == pytest.approx(expected.sum)
