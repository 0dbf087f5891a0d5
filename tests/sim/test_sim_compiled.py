"""Compiled modules and sources do the same: a seed gives the same trace with both.

`make sim COMPILED=1 MINUTES=10` runs new seeds with compiled modules.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from kvserver.platform.compiled import COMPILED_VARIABLE, compiled_directory
from tests.support.programs.installation import installed_programs

pytestmark = pytest.mark.integration

SECONDS = 30.0
SEEDS = (*range(1, 7), 54, 56)
"""Seeds that cover runs with and without authentication, and database transfers."""
CODE = f"""
from kvserver.platform.compiled import is_compiled, use_compiled_modules
use_compiled_modules()
from tests.support.sim.runner import replay
print(is_compiled())
for seed in {SEEDS}:
    failure, lines, digest = replay(seed, {SECONDS})
    print(seed, digest, failure)
"""


def replay_all(*, compiled: bool) -> list[str]:
    """Run all seeds in a separate process, and return their traces and violations."""
    run = subprocess.run(
        [sys.executable, "-c", CODE],
        env={**os.environ, COMPILED_VARIABLE: str(int(compiled))},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stderr
    is_compiled, *traces = run.stdout.splitlines()
    assert is_compiled == str(compiled)
    return traces


def test_compiled_modules_give_the_same_simulation_traces_as_the_sources() -> None:
    installed_programs()  # compiles into the checkout's cache too, unless a wheel is given
    if compiled_directory() is None:
        subprocess.run([sys.executable, "-m", "kvserver.tools.compile", "--quick"], check=True)
    traces = replay_all(compiled=True)
    assert traces == replay_all(compiled=False)
    assert [len(trace.split()) for trace in traces] == [2] * len(SEEDS), "a run has a violation"
