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


def levels(values: Sequence[float]) -> tuple[float, float]:
    """Return the troughs and the peaks: the 2nd and the 98th percentile of at least two values."""
    cuts = quantiles(values, n=50, method="inclusive")
    return cuts[0], cuts[-1]


def growing(samples: Sequence[Sample], measures: Sequence[str]) -> list[str]:
    """Return a sentence for each process in which one of `measures` grows: both its troughs and its
    peaks are higher in the last third than in the first, by more than the tolerance. A third must
    span a cycle."""
    found, third = [], len(samples) // 3
    for measure, process in (key for key in samples[0] if key[0] in measures):
        values, (share, amount) = [s[measure, process] for s in samples], TOLERANCES[measure]
        early, late = levels(values[:third]), levels(values[-third:])
        if all(new > old * (1 + share) + amount for old, new in zip(early, late, strict=True)):
            found.append(f"{measure} of {process} grows from {early[1]:.0f} to {late[1]:.0f}")
    return found
