"""The simulator's command stops on time, even while runs are in progress."""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.members.servers import wait_for_output
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.sim import runner

pytestmark = pytest.mark.integration

SECONDS_MAX = 60.0


def run_for_ever(*_: object) -> None:
    threading.Event().wait()


@pytest.mark.parametrize("jobs", [1, 2])
def test_simulator_command_abandons_a_run_when_its_time_is_up(
    jobs: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "run_seed", run_for_ever)
    arguments = argparse.Namespace(
        minutes=0.001,
        runs=0,
        first=1,
        seconds=1.0,
        jobs=jobs,
        profile="basic",
        go_on=False,
        failures=tmp_path / "f",
    )
    assert runner.run_seeds(arguments) == 0


def test_simulator_command_prints_a_summary_after_ctrl_c() -> None:
    command = [sys.executable, "-m", "tests.support.sim", "--minutes", "60", "--jobs", "2"]
    with subprocess.Popen(
        command,
        cwd=REPOSITORY,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    ) as process:
        try:
            wait_for_output(process, b"running from seed", SECONDS_MAX)
            os.killpg(process.pid, signal.SIGINT)  # as a terminal does on Ctrl-C
            shown = wait_for_output(process, b"processor time\n", SECONDS_MAX)
            assert process.wait(SECONDS_MAX) == 0
        finally:
            process.kill()
    assert b"0 failures" in shown and b"Traceback" not in shown
