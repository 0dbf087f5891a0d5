"""Seeded histories of operators' mistakes (tests/support/mistakes)."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.mistakes.steps import run_history

SEEDS = {
    "disk that comes back": 0,
    "restores": 3,
    "rollout without volumes": 4,
    "old copy": 8,
    "forgotten flag": 6,
    "restore and forced start": 13,
    "emptied member": 31,
    "removal and lost disk": 27,
}
"""Histories with different mistakes."""


@pytest.mark.parametrize("seed", SEEDS.values(), ids=SEEDS.keys())
def test_mistakes_of_an_operator_are_noticed(tmp_path: Path, seed: int) -> None:
    counts = run_history(seed, tmp_path)
    assert counts["acknowledged writes"]
    assert counts["comparisons of members"]
    assert counts["comparisons of watchers"]
