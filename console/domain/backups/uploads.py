"""Names and expires uploaded backup files. They are stored next to the saved snapshots and deleted
after some days."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

PREFIX = "upload-"
KEPT = timedelta(days=7)
NAME_CHARACTERS_MAX = 60
NAME = re.compile(rf"{PREFIX}(?P<time>\d{{8}}T\d{{6}}Z)-[\w.-]*\.db", re.ASCII)


def name_for(original_name: str, at: datetime) -> str:
    """The file name of an upload, with safe characters only."""
    stem = re.sub(r"[^\w.-]+", "-", Path(original_name).name, flags=re.ASCII).strip(".-")
    stem = stem.removesuffix(".db")[:NAME_CHARACTERS_MAX] or "backup"
    return f"{PREFIX}{at:%Y%m%dT%H%M%SZ}-{stem}.db"


def is_upload(name: str) -> bool:
    return NAME.fullmatch(name) is not None


def ends_at(name: str) -> datetime:
    """The time at which an upload expires, computed from the upload time in its name."""
    match = NAME.fullmatch(name)
    assert match, f"{name!r} is not the name of an upload"
    return datetime.strptime(match["time"], "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC) + KEPT


def expired(directory: Path, now: datetime) -> Iterator[Path]:
    """Yield the expired uploads of all clusters, including incomplete ones."""
    for path in sorted(directory.glob(f"*/{PREFIX}*")):
        if is_upload(path.name) and ends_at(path.name) < now:
            yield path
    for path in directory.glob("*/.keydeck-partial-*"):  # named by `kvserver.backup`
        with suppress(FileNotFoundError):  # completed meanwhile
            if path.stat().st_mtime < (now - KEPT).timestamp():
                yield path
