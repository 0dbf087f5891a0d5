"""The operating system's files meet the guarantees of `FileSystem`."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvserver.storage.backend.file_lock import read_lock
from kvserver.storage.filesystem import RealFileSystem

FS = RealFileSystem()


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "file")


@pytest.mark.parametrize("sync", [True, False])
def test_file_write_puts_the_data_at_the_given_offset(path: str, sync: bool) -> None:
    handle = FS.create(path)
    FS.allocate(handle, 4096)
    FS.write(handle, b"hello", 100, sync=sync)
    FS.sync(handle)
    assert FS.size(handle) == 4096
    FS.allocate(handle, 10)
    assert FS.size(handle) == 4096, "allocate never shrinks"
    FS.truncate(handle, 103)
    FS.close(handle)
    assert FS.read_file(path) == bytes(100) + b"hel"
    assert FS.read_file(path, 2) == b"\0\0"


def test_synced_write_falls_back_to_fdatasync_without_rwf_dsync(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some Python builds lack `os.RWF_DSYNC`, e.g. conda-forge's, which is built for an old
    glibc."""
    synced = []
    monkeypatch.delattr(os, "RWF_DSYNC", raising=False)
    monkeypatch.setattr(os, "fdatasync", synced.append)
    fs = RealFileSystem()
    handle = fs.create(path)
    fs.write(handle, b"hello", 0, sync=True)
    fs.close(handle)
    assert fs.read_file(path) == b"hello"
    assert synced == [handle]


def test_partial_write_is_continued_until_all_bytes_are_written(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.pwritev

    def three_bytes(handle: int, buffers: object, offset: int, flags: int) -> int:
        (data,) = buffers  # type: ignore[misc]
        return real(handle, [bytes(data)[:3]], offset, flags)

    monkeypatch.setattr(os, "pwritev", three_bytes)
    handle = FS.create(path)
    FS.write(handle, b"0123456789", 5, sync=True)
    FS.close(handle)
    assert FS.read_file(path) == bytes(5) + b"0123456789"


def test_create_makes_a_private_file_and_rejects_an_existing_one(path: str) -> None:
    before = os.umask(0)
    try:
        FS.close(FS.create(path))
    finally:
        os.umask(before)
    assert FS.mode(path) == 0o600
    with pytest.raises(FileExistsError):
        FS.create(path)
    FS.set_mode(path, 0o640)
    assert FS.mode(path) == 0o640


@pytest.mark.integration
def test_file_lock_excludes_other_handles_and_processes(path: str) -> None:
    first = FS.create(path)
    assert FS.lock(first)
    assert FS.lock(first), "again through the same handle"
    second = FS.open(path)
    assert not FS.lock(second)
    script = (
        "from kvserver.storage.filesystem import RealFileSystem; fs = RealFileSystem(); "
        f"print(fs.lock(fs.open({path!r})))"
    )
    command = [sys.executable, "-c", script]
    assert subprocess.run(command, capture_output=True, timeout=60).stdout == b"False\n"
    FS.close(first)
    assert FS.lock(second)
    FS.close(second)


def test_files_and_directories_can_be_created_renamed_and_removed(tmp_path: Path) -> None:
    directory = str(tmp_path / "d")
    FS.make_dir(directory)
    assert FS.mode(directory) == 0o700
    handle = FS.create(directory + "/b")
    FS.close(handle)
    FS.close(FS.create(directory + "/a"))
    FS.rename(directory + "/b", directory + "/c")
    FS.sync_dir(directory)
    assert FS.listdir(directory) == ["a", "c"]
    FS.unlink(directory + "/a")
    assert not FS.exists(directory + "/a")
    assert FS.is_dir(directory)
    assert not FS.is_dir(directory + "/c")
    FS.remove_tree(directory)
    assert not FS.exists(directory)


def test_file_system_with_syncs_disabled_never_syncs(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`syncs=False` implements --unsafe-no-fsync."""

    def never(*_: object) -> None:
        raise AssertionError("synced")

    monkeypatch.setattr(os, "fsync", never)
    monkeypatch.setattr(os, "fdatasync", never)
    monkeypatch.setattr(os, "pwritev", never)
    fs = RealFileSystem(syncs=False)
    handle = fs.create(path)
    fs.write(handle, b"x", 0, sync=True)
    fs.sync(handle)
    fs.sync_dir(os.path.dirname(path))
    fs.close(handle)
    with pytest.raises(AssertionError, match="synced"):
        FS.sync_dir(os.path.dirname(path))


def test_locks_work_in_a_python_that_was_built_for_an_old_glibc(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(fcntl, "F_OFD_SETLK", raising=False)
    fs = RealFileSystem()
    handle = fs.create(path)
    with read_lock(path):
        assert not fs.lock(handle)
    assert fs.lock(handle)
    fs.close(handle)
