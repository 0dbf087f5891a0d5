"""The simulator finds every planted bug, and no violation in the same run without the bug.

`python -m tests.sim.mutants` searches for seeds that show a bug.
"""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.sim.mutants import MUTANTS
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.system("planted-bugs")

SEEDS_MAX = 10
"""The number of consecutive seeds, starting at the mutant's, within which the bug must appear."""
BY_SCHEDULE = sorted(name for name, mutant in MUTANTS.items() if mutant.schedule)
BY_SEED = sorted(MUTANTS.keys() - set(BY_SCHEDULE))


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
