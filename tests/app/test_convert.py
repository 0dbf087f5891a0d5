"""A data directory is converted for etcd and back, also if the conversion is interrupted."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from kvserver.app import convert
from kvserver.app.convert import Limits
from kvserver.errors import FatalError
from kvserver.platform.clock import SystemClock
from kvserver.proto import rpc_pb2
from kvserver.storage.bbolt.importer import Importer
from kvserver.storage.datadir import DataDir, holds_etcd_database, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.wal.end_file import WalEnd, write_end
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.in_process import running
from tests.support.tiers import require_root

pytestmark = pytest.mark.integration

SERVICE_USER = (4711, 4712)


async def create_data_dir(directory: Path) -> int:
    """Create a data directory with some revisions and return their HashKV."""
    async with running(directory) as member:
        for number in range(20):
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k%d" % number, value=b"v"))
        await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"k3"))
        return await hash_kv(member)


async def hash_kv(member: object) -> int:
    answer = await member.maintenance.HashKV(rpc_pb2.HashKVRequest())  # type: ignore[attr-defined]
    return int(answer.hash)


class FailingDisk(RealFileSystem):
    """A file system that calls `fail` before its nth change to a file."""

    def __init__(self, number: int, fail: Callable[[], None]) -> None:
        super().__init__(syncs=False)
        self.left, self._fail = number, fail

    def _step(self) -> None:
        self.left -= 1
        if self.left == 0:
            self._fail()

    def write(self, handle: int, data: bytes, offset: int, *, sync: bool) -> None:
        self._step()
        super().write(handle, data, offset, sync=sync)

    def rename(self, source: str, target: str) -> None:
        self._step()
        super().rename(source, target)

    def unlink(self, path: str) -> None:
        self._step()
        super().unlink(path)

    def allocate(self, handle: int, size: int) -> None:
        self.truncate(handle, max(self.size(handle), 4096))


def run_conversion(directory: Path, fs: RealFileSystem, limits: Limits = Limits()) -> None:
    """Convert the directory from etcd's format to Keydeck's, or the reverse."""
    layout = DataDir.at(str(directory))
    lock = prepare(fs, layout)
    try:
        if holds_etcd_database(fs, layout):
            convert.from_etcd(fs, layout, limits, SystemClock().monotonic)
        else:
            convert.to_etcd(fs, layout, limits)
    finally:
        lock.release()


def is_in_etcd_format(directory: Path) -> bool:
    return holds_etcd_database(RealFileSystem(), DataDir.at(str(directory)))


def files(directory: Path) -> set[Path]:
    return set(directory.rglob("*"))


async def test_member_starts_on_a_data_directory_written_by_etcd(tmp_path: Path) -> None:
    before = await create_data_dir(tmp_path)
    run_conversion(tmp_path, RealFileSystem())
    assert is_in_etcd_format(tmp_path)
    own = [path.name for path in files(tmp_path) if "keydeck" in path.name or "lock" in path.name]
    assert own == ["keydeck.generations"]
    async with running(tmp_path) as member:
        assert await hash_kv(member) == before
        assert member.log.find("converted the data directory of etcd")


async def test_member_that_is_being_repaired_is_not_converted(tmp_path: Path) -> None:
    """etcd would let it vote without the entries that it has lost."""
    await create_data_dir(tmp_path)
    write_end(RealFileSystem(), str(tmp_path / "member"), WalEnd(0, 0, 99, lost_term=99))
    with pytest.raises(FatalError, match="is being repaired"):
        run_conversion(tmp_path, RealFileSystem())
    assert not is_in_etcd_format(tmp_path)


@pytest.mark.parametrize("is_from_etcd", [False, True])
async def test_member_starts_after_a_kill_at_any_step_of_converting_etcds_data_directory(
    is_from_etcd: bool, tmp_path: Path
) -> None:
    original, killed = tmp_path / "original", tmp_path / "killed"
    before = await create_data_dir(original)
    if is_from_etcd:
        run_conversion(original, RealFileSystem())
    for segment in original.glob("member/wal/*.wal"):
        os.truncate(segment, 1 << 16)  # the rest is preallocated, and slow to copy
    for step in range(1, 100):
        copy = shutil.copytree(original, tmp_path / "copy")
        disk = FailingDisk(step, partial(shutil.copytree, copy, killed))  # type: ignore[arg-type]
        run_conversion(copy, disk)
        if disk.left > 0:
            break
        async with running(killed) as member:
            assert await hash_kv(member) == before, step
        assert not list(killed.glob("member/snap/db.*"))
        shutil.rmtree(copy)
        shutil.rmtree(killed)
    assert step > 5


async def test_data_directory_conversion_on_a_full_disk_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    await create_data_dir(tmp_path)
    run_conversion(tmp_path, RealFileSystem())
    before = files(tmp_path)
    monkeypatch.setattr(Importer, "flush", fail)
    with pytest.raises(FatalError, match=r"not converted.*No space.*bytes of free space"):
        run_conversion(tmp_path, RealFileSystem())
    assert is_in_etcd_format(tmp_path)
    assert files(tmp_path) == before


async def test_data_directory_conversion_with_the_wrong_wal_directory_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await create_data_dir(tmp_path)
    (tmp_path / "member/wal").rename(tmp_path / "elsewhere")
    assert kvutl(["migrate", "--to=etcd", f"--data-dir={tmp_path}"]) == 1
    assert "--wal-dir" in capsys.readouterr().err
    assert kvutl(["check", str(tmp_path)]) == 1
    assert "--wal-dir" in capsys.readouterr().out
    assert kvutl(["check", str(tmp_path), f"--wal-dir={tmp_path}/elsewhere"]) == 0
    with pytest.raises(FatalError, match="--wal-dir"):
        await create_data_dir(tmp_path)


@pytest.mark.system("host")
async def test_commands_run_as_root_keep_the_owner_of_the_files(tmp_path: Path) -> None:
    require_root("files of another user")
    await create_data_dir(tmp_path)
    database = tmp_path / "member/snap/db"
    database.chmod(0o640)
    for path in files(tmp_path):
        os.chown(path, *SERVICE_USER)
    for command in ("defrag", "migrate --to=etcd", "defrag", "migrate --to=keydeck"):
        assert kvutl([*command.split(), f"--data-dir={tmp_path}"]) == 0
        owners = {(path.stat().st_uid, path.stat().st_gid) for path in files(tmp_path)}
        assert owners == {SERVICE_USER}, command
        assert database.stat().st_mode & 0o777 == 0o640


@pytest.mark.system("host")
async def test_files_created_by_root_belong_to_the_owner_of_the_data_directory(
    tmp_path: Path,
) -> None:
    require_root("files of another user")
    served, restored = tmp_path / "served", tmp_path / "restored"
    for directory in (served, restored):
        directory.mkdir()
        os.chown(directory, *SERVICE_USER)
    await create_data_dir(served)
    restore = ["snapshot", "restore", f"{served}/member/snap/db", "--skip-hash-check"]
    assert kvutl([*restore, f"--data-dir={restored}"]) == 0
    assert not [path for path in files(tmp_path) if path.stat().st_uid == 0]


@pytest.mark.system("host")
async def test_root_does_not_change_the_owner_of_files_behind_a_symlink(
    tmp_path: Path,
) -> None:
    require_root("files of another user")
    data, secret = tmp_path / "data", tmp_path / "etc/shadow"
    await create_data_dir(data)
    secret.parent.mkdir()
    secret.touch()
    shutil.rmtree(data / "member/wal")
    (data / "member/wal").symlink_to(secret.parent)
    for path in (data, *files(data)):
        os.lchown(path, *SERVICE_USER)
    kvutl(["defrag", f"--data-dir={data}"])
    assert secret.stat().st_uid == 0


@pytest.mark.parametrize("is_before_3_6", [False, True])
async def test_etcds_database_with_the_log_of_another_cluster_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_before_3_6: bool
) -> None:
    if is_before_3_6:
        monkeypatch.setattr(convert, "STORAGE_VERSION", b"missing")
    ours, other = tmp_path / "ours", tmp_path / "other"
    async with running(ours, initial_cluster_token="ours") as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
    await create_data_dir(other)
    run_conversion(ours, RealFileSystem())
    layout = DataDir.at(str(ours), str(other / "member/wal"))
    with pytest.raises(FatalError, match="belongs to another cluster"):
        convert.from_etcd(RealFileSystem(), layout, Limits(), SystemClock().monotonic)
    assert is_in_etcd_format(ours)


async def test_other_log_with_the_same_snapshot_position_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    await create_data_dir(tmp_path / "old")
    monkeypatch.chdir(tmp_path)
    restore = ["snapshot", "restore", "old/member/snap/db", "--skip-hash-check"]
    for name in "ab":
        assert kvutl([*restore, f"--data-dir={name}", f"--initial-cluster-token={name}"]) == 0
    assert kvutl(["migrate", "--to=etcd", "--data-dir=a"]) == 0
    assert kvutl(["migrate", "--to=keydeck", "--data-dir=a", "--wal-dir=b/member/wal"]) == 1
    assert "belongs to another cluster" in capsys.readouterr().err
