"""Defragments the database: rewrites its file without free pages while requests continue.

The flush thread makes a compact copy (one C call without the GIL), syncs and opens it, and renames
it over the old file. Meanwhile reads use the old file, and writes collect in the active buffer;
there is no flush, because jobs run one at a time. Then the event loop swaps the files, and the
flush thread unmaps the old one, which takes milliseconds if it is large.

The copy keeps all checksums and totals, so damage in the old file is found in the new one.

A crash before the rename leaves the old file and a copy that the next start deletes. A crash after
it leaves the new file, which has the same content.
"""

from __future__ import annotations

import os

import lmdb

from kvserver.platform import failpoints
from kvserver.storage.backend.api import Pause
from kvserver.storage.backend.checksums import damaged
from kvserver.storage.backend.environment import (
    DAMAGE_ERRORS,
    Environment,
    create_file,
    discard,
    lmdb_errors,
    rename_over,
    sync_and_close,
    temporary_path,
    write_failure,
)


class DefragmentJob:
    """Makes a compact copy of an LMDB file, and renames the copy over the old file.

    Afterwards, `replacement` is the new environment, or `failure` says why the old one is kept. A
    failure to copy, e.g. on a full disk, doesn't stop the member. Any later error is fatal.
    """

    def __init__(
        self,
        environment: Environment,
        map_size_bytes: int,
        number: int,
    ) -> None:
        self.environment = environment
        self.replacement: Environment | None = None
        self.size_bytes = 0
        self.size_in_use_bytes = 0
        self.failure = ""
        self._map_size_bytes = map_size_bytes
        self._temporary = temporary_path(environment.path, number)

    def run(self, pause: Pause) -> None:
        failpoints.hit("defragBeforeCopy")
        try:
            self._copy()
        except (lmdb.Error, OSError) as error:
            self.failure = write_failure(error, self._temporary)
            discard(self._temporary)
            if isinstance(error, DAMAGE_ERRORS):
                raise damaged(f"the defragmentation failed ({error})") from error
            return
        with lmdb_errors("the defragmentation failed"):
            # A few dozen small calls. They are slow without a pause, but the event loop must not
            # wait for file I/O.
            replacement = Environment(self._temporary, self._map_size_bytes)
            if replacement.totals != self.environment.totals:
                replacement.close()
                raise damaged("the defragmentation found outdated totals")
            with replacement.begin_read() as txn:
                self.size_in_use_bytes = replacement.in_use_bytes(txn)
            self.size_bytes = replacement.allocated_bytes()
            failpoints.hit("defragBeforeRename")
            rename_over(self._temporary, self.environment.path)
            replacement.path = self.environment.path
        self.replacement = replacement

    def _copy(self) -> None:
        """Write a compact copy to the temporary file and sync it. Raises OSError or an LMDB
        error."""
        descriptor = create_file(self._temporary)
        try:
            self.environment.lmdb.copyfd(descriptor, compact=True)
        except BaseException:
            os.close(descriptor)
            raise
        sync_and_close(descriptor)


class CloseJob:
    """Closes a replaced LMDB file in the flush thread, because unmapping it is slow."""

    def __init__(self, environment: Environment | None) -> None:
        self._environment = environment

    def run(self, pause: Pause) -> None:
        if self._environment is not None:
            self._environment.close()
