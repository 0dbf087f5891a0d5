"""A wrong flag, leftover files and a full disk aren't taken for damage."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from kvserver.app.command import serve
from kvserver.errors import FatalError
from kvserver.observability.logs import Level, Logger
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.member_record import RECORD_NAMES
from kvserver.storage.wal.end_file import END_NAME
from kvserver.tools.kvutl import check
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.in_process import Lines, config, running

pytestmark = pytest.mark.integration

SECONDS_MAX = 60


async def write(data_dir: Path, count: int, **flags: str) -> None:
    async with asyncio.timeout(SECONDS_MAX), running(data_dir, **flags) as member:
        for _ in range(count):
            await member.kv.Put(rpc.PutRequest(key=b"k", value=b"v"))


@pytest.mark.parametrize("wrong", ["", "typo"])
async def test_member_with_a_wrong_wal_dir_begins_no_repair(tmp_path: Path, wrong: str) -> None:
    data, wal, log = tmp_path / "data", str(tmp_path / "wal"), Lines()
    await write(data, 1, wal_dir=wal)
    flags = config(data, wal_dir=wrong and str(tmp_path / wrong))
    assert await serve(flags, Logger((log,), Level.INFO)) == 1
    assert f"its log was in {wal!r}" in log.lines[-1]["msg"]


async def test_log_of_another_member_is_refused(tmp_path: Path) -> None:
    await write(tmp_path / "own", 1)
    await write(tmp_path / "other", 5, initial_cluster_token="other")
    with pytest.raises(FatalError, match="belongs to member"):
        await write(tmp_path / "own", 1, wal_dir=str(tmp_path / "other/member/wal"))


async def test_files_of_keydeck_next_to_a_database_of_etcd_are_ignored(tmp_path: Path) -> None:
    """A killed `kvutl migrate` leaves them, and etcd's data may be replaced afterwards."""
    await write(tmp_path / "earlier", 5, initial_cluster_token="earlier")
    await write(tmp_path / "data", 1)
    assert kvutl(["migrate", "--to=etcd", f"--data-dir={tmp_path / 'data'}"]) == 0
    for name in (*RECORD_NAMES, END_NAME):
        shutil.copy(tmp_path / "earlier/member" / name, tmp_path / "data/member")
    await write(tmp_path / "data", 1)


async def test_member_runs_if_it_cannot_create_its_small_files(tmp_path: Path) -> None:
    """As on a full disk, where the WAL and the database still have room inside their files."""
    await write(tmp_path, 1)
    for name in (*RECORD_NAMES, END_NAME):
        (tmp_path / "member" / f"{name}.tmp").mkdir()
    async with running(tmp_path) as member:
        learner = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        await member.cluster.MemberAdd(learner, timeout=SECONDS_MAX)
        await member.kv.Put(rpc.PutRequest(key=b"k"), timeout=SECONDS_MAX)
        assert member.log.find("failed to store the member list")


def test_check_accepts_writes_between_its_reads_of_log_and_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_database = check.open_database

    def open_after_a_write(path: str) -> object:
        asyncio.run(write(tmp_path, 1))
        return open_database(path)

    asyncio.run(write(tmp_path, 1))
    monkeypatch.setattr(check, "open_database", open_after_a_write)
    assert kvutl(["check", str(tmp_path)]) == 0


def test_check_without_the_wal_dir_names_it_and_reports_no_damage(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    asyncio.run(write(tmp_path / "data", 1, wal_dir=str(tmp_path / "wal")))
    assert kvutl(["check", str(tmp_path / "data")]) == 1
    out, err = capsys.readouterr()
    assert f"--wal-dir {tmp_path / 'wal'}" in err and "✗" not in out


def restore(old: Path, new: Path, *flags: str) -> None:
    words = ["snapshot", "restore", f"{old}/member/snap/db", "--skip-hash-check"]
    assert kvutl([*words, f"--data-dir={new}", *flags]) == 0


@pytest.mark.parametrize("token", ["etcd-cluster", "new"])
async def test_restored_member_refuses_the_log_from_before(tmp_path: Path, token: str) -> None:
    old, new, wal = tmp_path / "old", tmp_path / "new", str(tmp_path / "wal")
    await write(old, 1, wal_dir=wal)
    restore(old, new, f"--initial-cluster-token={token}")
    with pytest.raises(FatalError, match="was restored with"):
        await write(new, 0, wal_dir=wal)
    await write(new, 1)
    await write(old, 1, wal_dir=wal)


@pytest.mark.parametrize("place", [shutil.copytree, shutil.move, os.symlink])
async def test_restored_log_in_another_place_is_accepted_also_after_a_migration(
    tmp_path: Path, place: Callable[[str, str], object]
) -> None:
    old, new, wal = tmp_path / "old", tmp_path / "new", str(tmp_path / "wal")
    await write(old, 1)
    restore(old, new)
    place(f"{new}/member/wal", wal)
    await write(new, 1, wal_dir=wal)
    await write(new, 1, wal_dir=wal)
    assert kvutl(["migrate", "--to=etcd", f"--data-dir={new}", f"--wal-dir={wal}"]) == 0
    await write(new, 1, wal_dir=wal)
