"""The measurement of restore, save, restart and join runs against both servers."""

from __future__ import annotations

import re

import pytest

from bench.__main__ import main


@pytest.mark.processes
def test_operations_table_has_times_and_a_ratio_for_each_operation(
    capsys: pytest.CaptureFixture[str],
) -> None:
    main(["--only=operations", "--rounds=1", "--scale=0.002"])
    output = capsys.readouterr().out
    assert "| 2,001 keys of 256 bytes | etcd | Keydeck |" in output
    assert re.findall(r"^\| ([a-z ]+) \| [\d.]+ s \| [\d.]+ s \| [\d.]+ \(", output, re.M) == [
        "restore a snapshot",
        "save a snapshot",
        "start a stopped member",
        "start a new member and promote it",
    ]
