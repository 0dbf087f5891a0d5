"""Defines `Mutant`: a deliberate bug that the simulator must find."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from tests.support.sim.faults import Profile, focused
from tests.support.sim.runner import Outcome, run_seed
from tests.support.sim.scripted import Scripted

SECONDS = 30.0
Plant = Callable[[pytest.MonkeyPatch], None]


@dataclass(frozen=True)
class Mutant:
    """A deliberate bug, and how to make the simulator find it.

    Most mutants have a `seed` that exposes the bug quickly, `words` from the expected violation,
    and the `faults` to inject (by default those of the seed). Bugs that random faults expose too
    rarely have a `schedule` instead (tests/sim/schedules.py). Some need neither
    (`BY_ANY_SEEDS` in tests/sim/test_sim_mutants.py).
    """

    plant: Plant
    seed: int = 0
    words: str = ""
    faults: tuple[str, ...] = ()
    changes: dict[str, Any] = field(default_factory=dict)
    schedule: Callable[[Scripted], bool] | None = None
    cluster_size: int = 5
    settings: dict[str, Any] = field(default_factory=dict)
    """The settings of the cluster that runs the `schedule`."""

    @property
    def name(self) -> str:
        return self.plant.__name__.replace("_", " ")

    def profile(self, seed: int) -> Profile | None:
        return focused(seed, *self.faults, **self.changes) if self.faults else None

    def run(self, seed: int) -> Outcome:
        """Run a seed, with or without the bug."""
        return run_seed(seed, SECONDS, self.profile(seed))


def by_name(*mutants: Mutant) -> dict[str, Mutant]:
    return {mutant.name: mutant for mutant in mutants}
