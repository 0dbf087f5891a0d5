"""The commands refuse to guess which moment is meant."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kvserver.backup import open_target, read_catalog
from kvserver.platform.clock import utc
from kvserver.tools.operator import restores
from tests.backup.helpers import write_series
from tests.tools.cli.calling import call

DAY = 86400


@pytest.fixture
def url(tmp_path: Path) -> str:
    """A backup of the revisions 2 to 4, an hour old."""
    url = str(tmp_path / "backup")
    write_series(open_target(url), int(time.time()) - 3600, range(2, 5), snapshots=[2])
    return url


def test_ambiguous_time_is_refused(url: str) -> None:
    result = call("get", "k", f"--backup={url}", "--at=yesterday")
    assert result.code != 0 and "needs a time of day" in result.err


@pytest.mark.parametrize(
    "command", ["backup verify {}", "get k --backup={}", "export k --backup={}"]
)
def test_empty_time_does_not_mean_the_newest_moment(url: str, command: str) -> None:
    result = call(*command.format(url).split(), "--at", "")
    assert result.code != 0 and "--at is empty" in result.err


def test_period_in_the_future_is_neither_fresh_nor_the_newest(url: str) -> None:
    write_series(open_target(url), int(time.time()) + DAY, range(2, 4), snapshots=[2])
    assert json.loads(call("backup", "list", url, "-w=json").out)["lagSeconds"] > 3000
    assert "is in the future" in call("get", "k", f"--backup={url}").err
    assert call("get", "k", f"--backup={url}", "--rev=4").out == "k\nv4\n"


@pytest.mark.parametrize(("seconds", "revision"), [(None, 4), (15, 3)])
def test_script_of_an_etcdrestore_restores_its_time_or_the_newest(
    url: str, tmp_path: Path, seconds: int | None, revision: int
) -> None:
    start = read_catalog(open_target(url)).periods[0].start
    variables = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "URL": url,
        "FILE": "",
        "TIME": f"{utc(start + seconds):%FT%TZ}" if seconds else "",
        "DATA": str(tmp_path / "data"),
        "FLAGS": "",
        "TMPDIR": str(tmp_path),
        "RESULT": str(tmp_path / "result"),
    }
    subprocess.run(["sh", "-euc", restores.SCRIPT], env=os.environ | variables, check=True)
    assert json.loads((tmp_path / "result").read_text())["revision"] == revision
