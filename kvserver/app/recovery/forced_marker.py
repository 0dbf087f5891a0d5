"""Refuses a `--force-new-cluster` that was left in a member's settings (spec/admission.md §5).

`member/forced` exists if the member's last start had the flag, even if that start was refused. A
start without the flag deletes the file."""

from __future__ import annotations

import os

from kvserver.errors import FatalError
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import FileSystem, replace_file


class ForcedMarker:
    """The file `member/forced` in a locked data directory."""

    def __init__(self, fs: FileSystem, layout: DataDir) -> None:
        self._fs = fs
        self._directory = layout.member
        self._path = os.path.join(layout.member, "forced")
        self._was_forced = fs.exists(self._path)

    def record_start(self, *, is_forced: bool) -> None:
        if is_forced and not self._was_forced:
            replace_file(self._fs, self._path, b"")
        elif self._was_forced and not is_forced:
            self._fs.unlink(self._path)
            self._fs.sync_dir(self._directory)

    def refuse_forgotten_flag(self) -> None:
        """Raise `FatalError` if the previous start had the flag too. Call this before a forced
        start removes members."""
        if self._was_forced:
            raise FatalError(
                "--force-new-cluster is refused, because it was also set at the previous start of "
                "this member, and would now remove the other members. Nothing was changed. Remove "
                "this flag, which may also be set by ETCD_FORCE_NEW_CLUSTER or in the "
                "configuration file. If the cluster has lost its quorum for good, and you intend "
                "another recovery, start the member once without the flag, and then with it"
            )
