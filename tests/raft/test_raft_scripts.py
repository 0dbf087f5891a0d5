"""Runs the scripts in `scripts/`, including the scenarios of spec/raft.md §11, and compares their
output."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.raft.script import run_script

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_raft_script_produces_the_recorded_output(path: Path) -> None:
    written = path.read_text()
    assert run_script(written) == written


def test_all_scenarios_of_the_specification_are_tested() -> None:
    """S26 and S27 are excluded: they describe real servers, not the raft core."""
    scripts = "".join(path.read_text() for path in SCRIPTS)
    missing = [n for n in range(1, 26) if f"# S{n:02d} " not in scripts]
    assert not missing
