"""Runs the console's benchmark with few keys."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.console import run
from tests.support.servers import KEYDECK

pytestmark = pytest.mark.processes


def test_console_benchmark_measures_the_process_that_serves_the_pages(tmp_path: Path) -> None:
    costs = run(KEYDECK, tmp_path, keys=250, repeats=1)
    assert sum(cost.cpu_ms for cost in costs.values()) > 0
