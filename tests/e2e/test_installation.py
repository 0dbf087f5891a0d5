"""The installed package works without the repository."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.console.support.serving import ServeProcess
from tests.support.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.processes

SECONDS_MAX = 300
SOURCES = (
    *("kvserver", "console", "templates", "static", "docs"),
    *("pyproject.toml", "setup.py", "README.md", "LICENSE"),
)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the installed packages and `bin/`. Modules aren't compiled: that takes
    minutes."""
    sources = tmp_path_factory.mktemp("sources")
    for name in SOURCES:
        if (REPOSITORY / name).is_dir():
            ignored = shutil.ignore_patterns("__pycache__", "*.so")
            shutil.copytree(REPOSITORY / name, sources / name, ignore=ignored)
        else:
            shutil.copy(REPOSITORY / name, sources)
    target = tmp_path_factory.mktemp("installed")
    options = ["--quiet", "--no-deps", "--disable-pip-version-check", f"--target={target}"]
    subprocess.run(
        [sys.executable, "-m", "pip", "install", *options, str(sources)],
        env=os.environ | {"KEYDECK_COMPILED": "0"},
        check=True,
        timeout=SECONDS_MAX,
    )
    return target


def test_installed_server_and_console_start(installed: Path, tmp_path: Path) -> None:
    served = ServeProcess(
        tmp_path / "data",
        environment={"PYTHONPATH": str(installed)},
        command=[sys.executable, str(installed / "bin" / "keydeck")],
        directory=tmp_path,
    )
    served.start()
    try:
        for path, text in (("/login", "Keydeck"), ("/static/console.css", "{")):
            with urllib.request.urlopen(served.base + path) as response:
                assert text in response.read().decode()
        member = Path(f"/proc/{served.member_pid()}")
        assert (member / "cwd").readlink() == tmp_path
    finally:
        assert served.stop() == 0


@pytest.mark.parametrize("tool", ["kvctl", "kvutl"])
def test_installed_command_line_tools_start(installed: Path, tmp_path: Path, tool: str) -> None:
    done = subprocess.run(
        [sys.executable, installed / "bin" / tool, "kubernetes", "decode", "--help"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "as YAML or JSON" in done.stdout
