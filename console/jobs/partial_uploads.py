"""The files of uploads that are in progress (web/uploads.py), and their expiry."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from django.conf import settings

IDLE_SECONDS_MAX = 3600
UPLOADS_PER_ACCOUNT_MAX = 3


def path_of(account_id: int | None, token: str) -> Path:
    return _directory() / str(account_id) / token


def create(path: Path) -> None:
    """Create an empty upload. If its account has too many, delete the least recently used."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    other_uploads = _newest_first(other for other in path.parent.iterdir() if other != path)
    for _, other in other_uploads[UPLOADS_PER_ACCOUNT_MAX - 1 :]:
        other.unlink(missing_ok=True)
    path.touch(mode=0o600)


def remove_abandoned() -> None:
    for written_at, path in _newest_first(_directory().glob("*/*")):
        if written_at < time.time() - IDLE_SECONDS_MAX:
            path.unlink(missing_ok=True)


def _directory() -> Path:
    return settings.CONSOLE_DIR / "uploads"


def _newest_first(paths: Iterable[Path]) -> list[tuple[float, Path]]:
    found = []
    for path in paths:
        with suppress(FileNotFoundError):  # completed meanwhile
            found.append((path.stat().st_mtime, path))
    return sorted(found, reverse=True)
