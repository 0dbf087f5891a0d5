"""Decides which measurements of a soak run grow."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import quantiles

Sample = Mapping[tuple[str, str], float]
"""The values at one time, by measure and process."""

TOLERANCES = {
    "anonymous memory (MB)": (0.05, 2),
    "resident memory (MB)": (0.05, 2),
    "descriptors": (0, 5),
    "threads": (0, 5),
    "database (MB)": (0.05, 1),
    "WAL (MB)": (0.05, 1),
    "Raft snapshots (kB)": (0.05, 3),  # the last two of the five files follow the warm-up
    "backup (MB)": (0.05, 1),
    "p99 latency (ms)": (1, 5),
    "backup lag (s)": (1, 2),
}
"""The rise that counts as noise: a share of the earlier level, plus an amount."""
COUNTS = ("descriptors", "threads")
"""The measures that need no long warm-up."""
RETAINED = {
    "author log (MB)": "until it reaches --author-log-bytes (64 MiB)",
    "console database (MB)": "until its samples are thinned (after a day) and deleted (90 days)",
}
"""The measures whose limit a run doesn't reach. They are reported, but not judged."""


def grows(values: Sequence[float], share: float, amount: float) -> bool:
    """Whether both the troughs and the peaks are higher in the last third of `values` than in the
    first, by more than the tolerance. A third must have two values and span a cycle."""
    third = len(values) // 3
    early, late = (
        quantiles(v, n=10, method="inclusive") for v in (values[:third], values[-third:])
    )
    return all(late[decile] > early[decile] * (1 + share) + amount for decile in (0, -1))


def growing(samples: Sequence[Sample], measures: Sequence[str]) -> list[str]:
    """Return a sentence for each process in which one of `measures` grows."""
    return [
        f"{measure} of {process} grows from {values[0]:.0f} to {values[-1]:.0f}"
        for measure, process in samples[0]
        if measure in measures
        and grows(values := [s[measure, process] for s in samples], *TOLERANCES[measure])
    ]
