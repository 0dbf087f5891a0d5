"""Histograms for Prometheus metrics, with very cheap recording of values."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence


def exponential(start: float, factor: float, count: int) -> tuple[float, ...]:
    """Return the bucket bounds `start * factor**i`, as etcd's histograms use them."""
    return tuple(start * factor**i for i in range(count))


class Histogram:
    """A histogram with a count per bucket and the sum of all values. Not thread-safe."""

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float, count: int = 1) -> None:
        self.counts[bisect_left(self.bounds, value)] += count
        self.sum += value * count

    def cumulative(self) -> list[tuple[float, int]]:
        """Return (upper bound, cumulative count) for each bucket. The last bound is infinity."""
        total = 0
        pairs = []
        for bound, count in zip((*self.bounds, float("inf")), self.counts, strict=True):
            total += count
            pairs.append((bound, total))
        return pairs


def merged(bounds: Sequence[float], histograms: Iterable[Histogram]) -> Histogram:
    """The sum of histograms that all have these bounds."""
    total = Histogram(bounds)
    for histogram in histograms:
        total.counts = [sum(pair) for pair in zip(total.counts, histogram.counts, strict=True)]
        total.sum += histogram.sum
    return total


class LabelledHistograms:
    """A set of histograms, one for each combination of metric label values. Not thread-safe."""

    __slots__ = ("_bounds", "_histograms", "_names")

    def __init__(self, bounds: Sequence[float], *names: str) -> None:
        self._bounds = tuple(bounds)
        self._names = names
        self._histograms: dict[tuple[str, ...], Histogram] = {}

    def of(self, *values: str) -> Histogram:
        """Return the histogram for these label values, creating it if needed."""
        histogram = self._histograms.get(values)
        if histogram is None:
            assert len(values) == len(self._names)
            histogram = self._histograms[values] = Histogram(self._bounds)
        return histogram

    def samples(self) -> Iterator[tuple[Mapping[str, str], Histogram]]:
        for values, histogram in self._histograms.items():
            yield dict(zip(self._names, values, strict=True)), histogram
