"""The commands refuse to guess which moment is meant."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from kvserver.backup import open_target, read_catalog
from kvserver.platform.clock import utc
from kvserver.tools.kvctl.revision_at import parse_time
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


@pytest.mark.parametrize(
    "text", ["yesterday 17.03", "yesterday 17", "yesterday 25:00", "2 days ago 1703", "12"]
)
def test_time_that_is_only_partly_understood_is_refused(url: str, text: str) -> None:
    assert "is not a time" in call("get", "k", f"--backup={url}", f"--at={text}").err


@pytest.mark.parametrize("text", ["yesterday 17:00", "17:00 yesterday", "1 day ago, 5 pm"])
def test_time_of_day_is_applied_to_a_relative_date(text: str) -> None:
    expected = f"{datetime.now() - timedelta(days=1):%F} 17:00:00"
    assert f"{parse_time(text):%F %T}" == expected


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


@pytest.mark.processes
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
        "RESULT": str(tmp_path / "result"),
    }
    script = restores.SCRIPT.replace("/tmp/", f"{tmp_path}/")
    subprocess.run(["sh", "-euc", script], env=os.environ | variables, check=True)
    assert json.loads((tmp_path / "result").read_text())["revision"] == revision
