"""kvctl on a machine of `keydeck init`, where a file supplies its defaults."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.members.servers import keydeck_server, running

pytestmark = pytest.mark.integration

KVCTL = """
import importlib, os, sys
from kvserver.tools.kvctl import machine_defaults
main = importlib.import_module(f"kvserver.tools.{sys.argv.pop(1)}.main").main
machine_defaults.KVCTL_DEFAULTS = sys.argv.pop(1)
os.access = lambda path, mode: bool(os.stat(path).st_mode & 0o400)  # also for root
main()
"""


def kvctl(defaults: Path, *arguments: str, program: str = "kvctl") -> str:
    command = [sys.executable, "-c", KVCTL, program, defaults, *arguments]
    done = subprocess.run(command, env=os.environ | {"OWN": "1"}, capture_output=True, text=True)
    return done.stdout + done.stderr


def test_command_under_a_lock_gets_only_the_callers_variables(tmp_path: Path) -> None:
    defaults = tmp_path / "kvctl.env"
    with running(keydeck_server(tmp_path / "data")) as server:
        defaults.write_text(f"ETCDCTL_ENDPOINTS={server.client_url}\nAWS_PAGER=sh\nOWN=2\n")
        output = kvctl(defaults, "lock", "job", "env")
    assert "OWN=1\n" in output and "ETCD_LOCK_KEY=job/" in output
    assert "AWS_PAGER" not in output and "ETCDCTL_ENDPOINTS" not in output


def test_unreadable_defaults_are_reported_instead_of_a_stopped_cluster(tmp_path: Path) -> None:
    defaults = tmp_path / "kvctl.env"
    defaults.touch(mode=0)
    assert "run the command with sudo" in kvctl(defaults, "doctor")


def test_kvutl_refers_to_kvctl_for_a_snapshot_of_the_machines_cluster(tmp_path: Path) -> None:
    defaults = tmp_path / "kvctl.env"
    defaults.touch()
    arguments = ("snapshot", "save", f"{tmp_path}/saved.db", "--command-timeout=1s")
    assert "run `kvctl snapshot save`" in kvctl(defaults, *arguments, program="kvutl")
