"""A member that can't continue with its data names one remedy, chosen by its recorded peers."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from kvserver import guides
from kvserver.app.command import EXIT_FAILED
from kvserver.app.recovery import remedy
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import RECORD_NAMES, Peer, read_record, write_record
from kvserver.tools.kvutl.check import SELF_REPAIR
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration

VOTER = Peer(1, ("http://127.0.0.1:1",), is_learner=False)
LEARNER = VOTER._replace(is_learner=True)
ANY_PORTS = [
    f"--{flag}-urls=http://127.0.0.1:0"
    for flag in ("listen-client", "advertise-client", "listen-peer")
]
CASES = [
    ((), remedy.SALVAGE),
    ((LEARNER,), remedy.SALVAGE),
    ((VOTER,), remedy.REFILL),
    ((VOTER, VOTER._replace(id=2)), remedy.REPLACE),
    (None, remedy.UNKNOWN_MEMBERS),
]
"""The other members in the record (None if the record is lost), and the expected remedy."""


async def write_member(directory: Path, others: tuple[Peer, ...] | None) -> None:
    async with running(directory):
        pass
    fs = RealFileSystem()
    record = read_record(fs, f"{directory}/member")
    assert record is not None
    if others is None:
        for name in RECORD_NAMES:
            (directory / "member" / name).unlink()
    else:
        write_record(fs, f"{directory}/member", record._replace(peers=(*record.peers, *others)))


def damage_log(directory: Path) -> None:
    [segment] = directory.glob("member/wal/*.wal")
    with segment.open("r+b") as file:
        file.seek(100)
        file.write(b"\xff" * 4)


def expect_remedy(directory: Path, expected: remedy.Remedy, *flags: str) -> None:
    command = [sys.executable, "-m", "kvserver", f"--data-dir={directory}", *ANY_PORTS, *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == EXIT_FAILED
    last = json.loads(done.stderr.splitlines()[-1])
    facts, _, advice = last["msg"].partition(f". {expected.text}")
    assert facts != last["msg"] and not advice
    assert not any(word in facts.lower() for word in ("restore", "salvage", "empty", "remove "))
    assert last["guide"] == guides.command(expected.guide)


@pytest.mark.parametrize(("others", "expected"), CASES)
def test_damaged_member_names_the_remedy_for_its_recorded_peers(
    tmp_path: Path, others: tuple[Peer, ...] | None, expected: remedy.Remedy
) -> None:
    asyncio.run(write_member(tmp_path, others))
    damage_log(tmp_path)
    # A member that can repair itself would wait for the others.
    flags = ["--self-repair=false"] if expected is remedy.REPLACE else []
    expect_remedy(tmp_path, expected, *flags)


@pytest.mark.parametrize(("others", "expected"), CASES)
def test_check_names_the_remedy_for_the_recorded_peers(
    tmp_path: Path, capsys, others: tuple[Peer, ...] | None, expected: remedy.Remedy
) -> None:
    asyncio.run(write_member(tmp_path, others))
    damage_log(tmp_path)
    assert kvutl(["check", str(tmp_path)]) == EXIT_FAILED
    assert (SELF_REPAIR if expected is remedy.REPLACE else expected).text in capsys.readouterr().out


@pytest.mark.parametrize("pattern", ["wal/*.wal", "snap/db"])
def test_only_member_with_a_ruined_file_can_be_salvaged(tmp_path: Path, pattern: str) -> None:
    asyncio.run(write_member(tmp_path, ()))
    [path] = (tmp_path / "member").glob(pattern)
    path.write_bytes(b"\xff" * 65536)
    expect_remedy(tmp_path, remedy.SALVAGE)
    assert kvutl(["salvage", str(tmp_path), f"--output={tmp_path}.new"]) == 0
