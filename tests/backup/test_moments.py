"""The commands refuse to guess which moment is meant."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kvserver.backup import format, open_target, read_catalog
from kvserver.operator import restores
from kvserver.platform.clock import utc
from tests.backup.helpers import write_series
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration

DAY = 86400


@pytest.fixture
def url(tmp_path: Path) -> str:
    """A backup of the revisions 2 to 4, an hour old."""
    url = str(tmp_path / "backup")
    write_series(open_target(url), int(time.time()) - 3600, range(2, 5), snapshots=[2])
    return url


def test_restored_time_is_also_printed_in_the_local_zone(url: str) -> None:
    command = [sys.executable, "-m", "kvserver.tools.kvctl", "backup", "verify", url]
    assert b" +0900 (" in subprocess.check_output(command, env=os.environ | {"TZ": "JST-9"})


def test_ambiguous_time_is_refused(url: str) -> None:
    result = call("get", "k", f"--backup={url}", "--at=yesterday")
    assert result.code != 0 and "needs a time of day" in result.err


@pytest.mark.parametrize(
    "command", ["backup verify {}", "get k --backup={}", "export k --backup={}"]
)
def test_empty_time_does_not_mean_the_newest_moment(url: str, command: str) -> None:
    result = call(*command.format(url).split(), "--at", "")
    assert result.code != 0 and "--at is empty" in result.err


def test_period_in_the_future_is_not_fresh(url: str) -> None:
    write_series(open_target(url), int(time.time()) + DAY, range(4, 6), snapshots=[4])
    assert json.loads(call("backup", "list", url, "-w=json").out)["lagSeconds"] > 3000
    assert "in the future" in call("backup", "verify", url, "--max-age=1h").err


def test_verify_reports_age_and_size_and_fails_above_the_maximum_age(url: str) -> None:
    result = call("backup", "verify", url, "--max-age=2h")
    assert re.search(r"UTC\)?, \d+ min ago: 1 key, [\d.]+ kB\.\n$", result.out), result
    result = call("backup", "verify", url, "--max-age=10m")
    assert result.code != 0 and "the backup is out of date" in result.err


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"")])
def test_list_shows_only_what_can_be_restored(tmp_path: Path, damage) -> None:
    write_series(open_target(str(tmp_path)), 1_800_000_000, range(2, 15), snapshots=[2, 8, 12])
    [changes] = tmp_path.glob(f"changes/*/{6:019}-*")
    damage(changes)
    damage(tmp_path / read_catalog(open_target(str(tmp_path))).snapshots[1].name)
    parts = json.loads(call("backup", "list", str(tmp_path), "-w=json").out)["periods"]
    assert [(part["firstRevision"], part["lastRevision"]) for part in parts] == [(2, 4), (12, 14)]
    for part in parts:
        assert read_catalog(open_target(str(tmp_path))).find(time=part["end"])
    assert "use --rev 4" in call("backup", "verify", str(tmp_path), "--rev=7").err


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
    status, report = (tmp_path / "result").read_text().splitlines()
    assert json.loads(status)["revision"] == revision and report.startswith("It is the state of")


def test_list_shows_the_period_of_two_runners_once(url: str) -> None:
    target, start = open_target(url), int(time.time()) - 3000
    write_series(target, start, range(4, 6), snapshots=[], continues=True)
    head = max(Path(url).glob("heads/*"))
    hidden = head.rename(Path(url) / "hidden")
    write_series(target, start, range(4, 7), snapshots=[], continues=True)
    hidden.rename(head)
    [part] = json.loads(call("backup", "list", url, "-w=json").out)["periods"]
    assert part["lastRevision"] == 6


def test_verify_list_and_restore_ask_for_the_same_choice(url: str, tmp_path: Path) -> None:
    write_series(open_target(url), 1_800_000_000, range(2, 3), [2], timeline=2)
    format.write_reason(open_target(url), 2, "it was emptied")
    line = (
        "Timeline 2: 2027-01-15 08:00:00 UTC to 2027-01-15 08:00:05 UTC, ends with 1 key at "
        "revision 2. It began because it was emptied."
    )
    commands = [["verify", url], ["download", url, str(tmp_path / "file")]]
    assert line in call("backup", "list", url).out
    for words in commands:
        result = call("backup", *words)
        assert result.code != 0
        assert line in result.err
    assert call("backup", "delete", url, "1", "--yes").code == 0
    for words in commands:
        assert call("backup", *words).code == 0


@pytest.mark.parametrize(("age", "code"), [("30d", 0), ("0d2h", 0), ("0.04d", 1)])
def test_durations_may_have_days(url: str, age: str, code: int) -> None:
    result = call("backup", "verify", url, f"--max-age={age}")
    assert result.code == code
    assert "invalid" not in result.err


def test_every_listed_revision_of_an_ended_timeline_can_be_chosen(url: str, tmp_path: Path) -> None:
    write_series(open_target(url), int(time.time()) - 7200, range(2, 9), [2], "new", timeline=2)
    for command in ("get k", "export k", "diff k --from-rev=2 --to-rev=4"):
        assert call(*command.split(), f"--backup={url}", "--timeline=1").out.count("new") == 0
        assert "--backup" in call(*command.split(), "--timeline=1").err
    assert call("get", "k", f"--backup={url}", "--timeline=1").out == "k\nv4\n"
    assert call("get", "k", f"--backup={url}", "--timeline=1", "--rev=3").out == "k\nv3\n"
    assert "v4 → v3" in call("diff", "k", f"--backup={url}", "--timeline=1", "--to-rev=3").out
    for command in "get", "export":
        assert call(command, "k", f"--backup={url}", "--rev=-1").code
    for words in ["verify", url], ["download", url, str(tmp_path / "file")]:
        assert "evision 4" in call("backup", *words, "--timeline=1").out
    assert "there is no timeline 7" in call("backup", "verify", url, "--timeline=7").err


@pytest.mark.parametrize("option", ["--at=2020-09-13T12:26:42Z", "--rev=9"])
def test_moment_after_a_possible_loss_needs_the_choice_too(url: str, option: str) -> None:
    write_series(open_target(url), 1_600_000_000, range(9, 10), [9], timeline=2)
    assert "Timeline 1: " in call("backup", "verify", url, option).err
    assert call("backup", "verify", url, option, "--timeline=2").code == 0
    assert call("backup", "verify", url, "--rev=3").code == 0


def test_delete_shows_the_timelines_and_needs_a_confirmation(url: str) -> None:
    write_series(open_target(url), 1_600_000_000, range(2, 3), [2], timeline=2)
    result = call("backup", "delete", url, "1")
    assert result.code != 0
    assert re.search(r"deleted:\n  Timeline 1: .*1 key.*\n.*kept:\n  Timeline 2: ", result.out)
    assert len(read_catalog(open_target(url)).candidates) == 2


def damage_last_snapshot(url: str, cut_bytes: int) -> Path:
    snapshot = read_catalog(open_target(url)).snapshots[-1]
    path = Path(url, snapshot.name)
    path.write_bytes(bytes(snapshot.size_bytes - cut_bytes))
    return path


@pytest.mark.parametrize("cut_bytes", [0, 100])
def test_verify_says_what_to_do_about_a_damaged_snapshot(url: str, cut_bytes: int) -> None:
    write_series(open_target(url), int(time.time()) - 600, range(8, 12), [8, 10])
    path = damage_last_snapshot(url, cut_bytes)
    assert "A restore still works" in call("backup", "verify", url).err
    path.unlink()
    assert call("backup", "verify", url).code == 0


@pytest.mark.parametrize("cut_bytes", [0, 100])
def test_damaged_snapshot_after_a_gap_names_a_time_that_works(url: str, cut_bytes: int) -> None:
    write_series(open_target(url), int(time.time()) - 600, range(8, 12), [8])
    damage_last_snapshot(url, cut_bytes)
    [at] = re.findall(r"revision 4 at (.* UTC)", call("backup", "verify", url).err)
    assert "Restored revision 4" in call("backup", "verify", url, f"--at={at}").out
