"""Many simulator runs end in time although some of them are still in progress."""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.etcd_binaries import REPOSITORY
from tests.support.servers import wait_for_output
from tests.support.sim import hunt

pytestmark = pytest.mark.processes

SECONDS_MAX = 60.0


def run_for_ever(*arguments: object) -> None:
    threading.Event().wait()


@pytest.mark.parametrize("jobs", [1, 2])
def test_hunt_ends_during_a_run_when_its_time_is_up(
    jobs: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hunt, "run_seed", run_for_ever)
    arguments = argparse.Namespace(
        minutes=0.001, runs=0, first=1, seconds=1.0, jobs=jobs, go_on=False, failures=tmp_path / "f"
    )
    assert hunt.hunt(arguments) == 0


def test_hunt_ends_with_a_summary_after_ctrl_c() -> None:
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
