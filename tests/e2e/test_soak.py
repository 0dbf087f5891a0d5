"""A minute of `make soak`."""

from __future__ import annotations

import csv
from pathlib import Path

from tests.support.clusters import CALM
from tests.support.soak.__main__ import soak


def test_soak_of_one_minute_finds_no_problem(tmp_path: Path) -> None:
    assert soak(minutes=1, rate=40, output=tmp_path, compactions=20, flags=CALM) == []
    *_, last = csv.DictReader((tmp_path / "samples.csv").read_text().splitlines())
    assert all(float(value) > 0 for name, value in last.items() if "Raft snapshots" not in name)
    assert "descriptors" in (tmp_path / "soak.svg").read_text()
