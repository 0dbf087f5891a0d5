"""The simulator finds every planted bug, and no violation in the same run without the bug.

`python -m tests.sim.mutants` searches for seeds that show a bug.
"""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.sim.mutants import MUTANTS
from tests.support.sim.faults import profile_of
from tests.support.sim.runner import run_seed
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.system("planted-bugs")

SEEDS_MAX = 10
"""The number of consecutive seeds, starting at the mutant's, within which the bug must appear."""
BY_SCHEDULE = sorted(name for name, mutant in MUTANTS.items() if mutant.schedule)
BY_ANY_SEEDS = (
    "only voter reads before applying",
    "repeats a read with its context",
    "campaigns with replayed voters",
    "applies the quota to history",
    "discards in the leaders term",
)
"""Bugs that `make sim` must find without a chosen seed or chosen faults."""
RUNS_MAX = 400
"""About ten minutes of processor time."""
BY_SEED = sorted(MUTANTS.keys() - {*BY_SCHEDULE, *BY_ANY_SEEDS})


@pytest.mark.parametrize("name", BY_SEED)
def test_simulator_finds_each_injected_bug_with_random_faults(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant = MUTANTS[name]
    mutant.plant(monkeypatch)
    for seed in range(mutant.seed, mutant.seed + SEEDS_MAX):
        outcome = mutant.run(seed)
        if outcome.failure:
            break
    assert outcome.failure and mutant.words in outcome.failure, outcome.failure
    monkeypatch.undo()
    clean = mutant.run(seed)
    assert not clean.failure


@pytest.mark.parametrize("name", BY_ANY_SEEDS)
def test_simulator_finds_bugs_of_growing_and_repairing_clusters_with_consecutive_seeds(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    MUTANTS[name].plant(monkeypatch)
    seeds = range(2_000_000, 2_000_000 + RUNS_MAX)
    outcomes = (run_seed(seed, profile=profile_of(seed, "shapes")) for seed in seeds)
    found = next((outcome for outcome in outcomes if outcome.failure), None)
    assert found is not None
    print(f"{name}: seed {found.seed}: {found.failure.splitlines()[0]}")
    monkeypatch.undo()
    assert not run_seed(found.seed, profile=profile_of(found.seed, "shapes")).failure


@pytest.mark.parametrize("name", BY_SCHEDULE)
def test_simulator_finds_each_injected_bug_with_its_scripted_scenario(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant = MUTANTS[name]
    assert mutant.schedule is not None
    with closing(Scripted(mutant.cluster_size, **mutant.settings)) as clean:
        assert not mutant.schedule(clean)
    mutant.plant(monkeypatch)
    with closing(Scripted(mutant.cluster_size, **mutant.settings)) as scripted:
        assert mutant.schedule(scripted)
