"""Runs the commands that the console displays."""

from __future__ import annotations

import os
import subprocess

from tests.support.programs.etcd_binaries import etcd_release


def run(command: str) -> str:
    path = f"{etcd_release().etcdctl.parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-c", command],
        capture_output=True,
        timeout=20,
        env=os.environ | {"PATH": path},
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.decode(errors="replace")
