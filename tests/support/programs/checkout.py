"""Copies the checkout, for tests that build or install it."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.programs.etcd_binaries import REPOSITORY

SECONDS_MAX = 900


def copy_checkout(target: Path) -> Path:
    """Copy the sources to `target`, without the environment, data and build results."""

    def ignored(directory: str, names: list[str]) -> set[str]:
        at_top = (
            (".*", "build", "dist", "data", "*.egg-info") if directory == str(REPOSITORY) else ()
        )
        return shutil.ignore_patterns("__pycache__", *at_top)(directory, names)

    return shutil.copytree(str(REPOSITORY), target, ignore=ignored, dirs_exist_ok=True)


def run(*command: str | Path, directory: Path | None = None, **variables: str) -> str:
    """Run a command that must succeed, with more environment variables, and return its output."""
    done = subprocess.run(
        command,
        cwd=directory,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=SECONDS_MAX,
    )
    assert done.returncode == 0, done.stdout[-4000:]
    return done.stdout
