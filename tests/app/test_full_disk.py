"""A member with a full disk deletes the files that a repair has set aside only while a leader is
sending it the data."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from kvserver.app import command
from kvserver.config import load
from kvserver.observability.logs import NULL_LOGGER


@pytest.mark.parametrize(
    ("number", "state", "codes"),
    [
        (errno.ENOSPC, "being repaired", [None, 1]),
        (errno.EACCES, "being repaired", [1, 1]),
        (errno.ENOSPC, "starting", [1, 1]),
        (errno.ENOSPC, "without a leader, or repaired", [1, 1]),
    ],
)
async def test_member_starts_again_once_without_its_damaged_files_only_if_they_block_its_repair(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, state: str, codes: list[object]
) -> None:
    error = OSError(number, os.strerror(number))
    server = AsyncMock(is_being_repaired=state == "being repaired")
    server.start.side_effect = error
    build = Mock(return_value=server, side_effect=error if state == "starting" else None)
    monkeypatch.setattr(command, "MemberServer", build)
    snap = tmp_path / "member/snap"
    snap.mkdir(parents=True)
    for name in ("db", "db.damaged", "notes.damaged"):
        (snap / name).touch()
    config, _ = load([f"--data-dir={tmp_path}"], {})
    assert [await command.serve(config, NULL_LOGGER) for _ in codes] == codes
    kept = [] if None in codes else ["db.damaged"]
    assert sorted(os.listdir(snap)) == ["db", *kept, "notes.damaged"]
