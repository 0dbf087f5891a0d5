"""Saves a member's history in a snapshot file, before a forced start compacts it."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress

from kvserver.observability.logs import Logger
from kvserver.storage.backend.api import FileBackend
from kvserver.storage.bbolt.spool import BURST_BYTES, write_image
from kvserver.storage.filesystem import FileSystem, closing_handle, require_space


def save_history(
    fs: FileSystem, backend: FileBackend, directory: str, revision: int, log: Logger
) -> None:
    """Write `before-force-REVISION.db` into `directory`. If that fails, or would leave too little
    space for the member, only log a warning, because the cluster is waiting for its recovery."""
    path = os.path.join(directory, f"before-force-{revision}.db")
    temporary = f"{path}.tmp"
    size_bytes = backend.size_in_use_bytes
    headroom_bytes = min(size_bytes, BURST_BYTES)
    try:
        with suppress(FileNotFoundError):
            fs.unlink(temporary)  # left by a crash
        require_space(fs, directory, size_bytes + headroom_bytes)
        write_image(fs, backend.open_snapshot(), temporary)
        require_space(fs, directory, headroom_bytes)
        _append_digest(fs, temporary)
        fs.rename(temporary, path)
        fs.sync_dir(directory)
    except OSError as error:
        with suppress(OSError):
            fs.unlink(temporary)
        log.warn("cannot save the history in a snapshot; continuing without it", error=str(error))
    else:
        log.warn("saved the history in a snapshot; delete it when you no longer need it", path=path)


def _append_digest(fs: FileSystem, path: str) -> None:
    with open(path, "rb") as file:
        digest = hashlib.file_digest(file, "sha256").digest()
    with closing_handle(fs, fs.open(path)) as handle:
        fs.write(handle, digest, fs.size(handle), sync=False)
        fs.sync(handle)
