"""Reloads a value, such as a TLS context, when one of the files that it was built from changes."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from kvserver.tls.settings import Warn

T = TypeVar("T")
FileStates = tuple[tuple[int, int, int, int] | None, ...]


class Reloading(Generic[T]):
    """A value, such as a TLS context, that is reloaded when its files change. If the changed files
    are invalid, a warning is logged once and the previous value stays in use. For example, the
    files are briefly invalid when a new certificate is written before its key."""

    def __init__(self, paths: Iterable[str], load: Callable[[], T], warn: Warn) -> None:
        self._paths = tuple(path for path in paths if path)
        self._load = load
        self._warn = warn
        self._last_file_states = self._read_file_states()
        self._value = load()

    def value(self) -> T:
        """Return the value, after reloading it if one of its files has changed."""
        file_states = self._read_file_states()
        if file_states != self._last_file_states:
            self._last_file_states = file_states
            try:
                self._value = self._load()
            except Exception as error:  # an invalid file must not stop a running member
                self._warn(
                    "cannot load the changed TLS files; the previous ones stay in use",
                    files=list(self._paths),
                    error=str(error),
                )
        return self._value

    def _read_file_states(self) -> FileStates:
        return tuple(_file_state(path) for path in self._paths)


def _file_state(path: str) -> tuple[int, int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ctime_ns, status.st_ino, status.st_size
