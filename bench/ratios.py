"""Collects the values of alternating rounds, and prints medians and ratios as Markdown tables."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from statistics import median, median_low

from tests.support.members.servers import ETCD, KEYDECK


def in_turn(round_number: int) -> tuple[str, str]:
    """The order of the servers in a round. It alternates, so that neither always runs first."""
    return (KEYDECK, ETCD) if round_number % 2 else (ETCD, KEYDECK)


class Rounds:
    """The values of one quantity for both servers, one for each round."""

    def __init__(self) -> None:
        self._values: defaultdict[str, list[float]] = defaultdict(list)

    def add(self, kind: str, value: float) -> None:
        self._values[kind].append(value)

    def median(self, kind: str) -> float:
        return median(self._values[kind])

    def in_median_round(self, kind: str) -> float:
        """A server's value in the round with the median ratio. Show this value next to `ratio`: the
        servers' own medians can come from different rounds, and then contradict it."""
        ratios = self._ratios()
        return self._values[kind][ratios.index(median_low(ratios))]

    def ratio(self) -> str:
        """Keydeck's value divided by etcd's in the same round: the median, lowest and highest."""
        ratios = self._ratios()
        if len(ratios) == 1:
            return f"{ratios[0]:.2f}"
        return f"{median_low(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"

    def _ratios(self) -> list[float]:
        pairs = zip(self._values[KEYDECK], self._values[ETCD], strict=True)
        return [keydeck / etcd for keydeck, etcd in pairs]


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table in which all columns but the first are aligned to the right."""
    lines = [headings, ["---", *["---:"] * (len(headings) - 1)], *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
