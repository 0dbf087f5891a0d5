"""Chaos on a real network between namespaces, where the machine allows them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.chaos.namespaces import INSIDE, NamespacesUnavailable, prefix
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.tiers import missing

SECONDS_MAX = 400.0


def test_network_namespaces_reach_each_other_unless_the_path_between_them_is_cut(
    tmp_path: Path,
) -> None:
    try:
        before = prefix()
    except NamespacesUnavailable as reason:
        missing("network namespaces", f"run `make test-system` as root ({reason})")
    tests = REPOSITORY / "tests/e2e/chaos/inside_namespaces.py"
    done = subprocess.run(
        [*before, sys.executable, "-m", "pytest", tests, "-q", "-s", "-p", "no:cacheprovider",
         "--tier=chaos", f"--basetemp={tmp_path / 'inside'}"],
        cwd=REPOSITORY, env={**os.environ, INSIDE: "1"}, capture_output=True, text=True,
        check=False, timeout=SECONDS_MAX,
    )  # fmt: skip
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
