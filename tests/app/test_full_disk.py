"""A member whose disk is full deletes the files that a repair has set aside."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from kvserver.app import command
from kvserver.config import load
from kvserver.observability.logs import NULL_LOGGER


async def test_member_with_a_full_disk_starts_again_once_without_its_damaged_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(command, "MemberServer", fail)
    snap = tmp_path / "member/snap"
    snap.mkdir(parents=True)
    for name in ("db", "db.damaged", "notes.damaged"):
        (snap / name).touch()
    config, _ = load([f"--data-dir={tmp_path}"], {})
    codes = []
    for number in (errno.EACCES, errno.ENOSPC, errno.ENOSPC):  # noqa: B007
        codes.append(await command.serve(config, NULL_LOGGER))
    assert codes == [1, None, 1]
    assert sorted(os.listdir(snap)) == ["db", "notes.damaged"]
