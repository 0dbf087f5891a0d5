"""Chaos rounds with a fixed plan."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.chaos.faults import (
    Fault,
)
from tests.support.chaos.journal import save
from tests.support.chaos.plan import Planned
from tests.support.chaos.rounds import RoundResult, Rounds

KEPT = "KEYDECK_CHAOS_KEEP"
"""The environment variable that names the directory for failed rounds. The default is the test's
directory."""


def play(rounds: Rounds, directory: Path, *plan: Planned, number: int) -> RoundResult:
    result = rounds.run(plan, number)
    kept = Path(os.environ.get(KEPT, directory)) / f"round-{number}"
    if result.violations:
        save(kept, result)
    print(result)
    return result


def at(begins: float, fault: Fault, ends: float) -> Planned:
    return Planned(fault, begins, ends)
