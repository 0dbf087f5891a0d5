"""A fake disk on which the console has little free space."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

MIB = 2**20


class SmallDisk:
    """Replaces `shutil.disk_usage`. The files that are added to `directory` use up the free space.
    With `is_only_disk=False`, other directories have their real free space."""

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        directory: Path,
        free_bytes: int,
        *,
        is_only_disk: bool = True,
    ) -> None:
        self._directory = directory
        self.size_bytes = self._used_bytes() + free_bytes
        real_usage = shutil.disk_usage

        def usage(path: str | Path) -> object:
            if is_only_disk or Path(path).is_relative_to(directory):
                return SimpleNamespace(free=self.free_bytes())
            return real_usage(path)

        monkeypatch.setattr(shutil, "disk_usage", usage)

    def free_bytes(self) -> int:
        return self.size_bytes - self._used_bytes()

    def _used_bytes(self) -> int:
        used_bytes = 0
        for folder, _, names in os.walk(self._directory):
            for name in names:
                with suppress(FileNotFoundError):  # deleted meanwhile
                    used_bytes += Path(folder, name).stat().st_size
        return used_bytes
