"""Stores when each user last made a request to this member (rpc/last_use.py).

`member/keydeck.last-use` holds a checksum as in member_record.py, then a JSON object with `version`
and the fields of `UseRecord`. The file is optional in format 3, and earlier releases ignore it."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from kvserver.storage.filesystem import FileSystem
from kvserver.storage.member_record import read_checked, write_checked

LAST_USE_NAME = "keydeck.last-use"
VERSION = 1


class UseRecord(NamedTuple):
    """The last use of each user at one member. Times are Unix times in seconds."""

    since: int = 0
    """The time since which every use is recorded, or 0 while authentication is disabled."""
    removed_members: int = 0
    """How many members the cluster had removed at that time."""
    times: Mapping[str, int] = {}
    """By user name. A time may be older than `since`."""


def read_use_record(fs: FileSystem, directory: str) -> UseRecord:
    """Return the stored record. It is empty if the file is missing or damaged, or has another
    version."""
    fields = json.loads(read_checked(fs, os.path.join(directory, LAST_USE_NAME)) or "{}")
    return UseRecord(**fields) if fields.pop("version", 0) == VERSION else UseRecord()


def write_use_record(fs: FileSystem, directory: str, record: UseRecord) -> None:
    """Replace the stored record. If that raises `OSError`, the old file is deleted, because it
    would report users as unused after a restart."""
    path = os.path.join(directory, LAST_USE_NAME)
    try:
        write_checked(fs, path, json.dumps({"version": VERSION, **record._asdict()}).encode())
    except OSError:
        with suppress(OSError):
            fs.unlink(path)
        raise
