"""Reloads a value, such as a TLS context, when one of the files that it was built from changes."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from kvserver.tls.settings import Warn

T = TypeVar("T")
Signature = tuple[tuple[int, int, int, int] | None, ...]


class Reloading(Generic[T]):
    """A value, such as a TLS context, that is reloaded when its files change. If the changed files
    are invalid, a warning is logged once and the previous value stays in use. That happens when a
    new certificate is written before its key."""

    def __init__(self, paths: Iterable[str], load: Callable[[], T], warn: Warn) -> None:
        self._paths = tuple(path for path in paths if path)
        self._load = load
        self._warn = warn
        self._last_signature = self._signature()
        self._value = load()

    def value(self) -> T:
        signature = self._signature()
        if signature != self._last_signature:
            self._last_signature = signature
            try:
                self._value = self._load()
            except Exception as error:  # an invalid file must not stop a running member
                self._warn(
                    "cannot load the changed TLS files; the previous ones stay in use",
                    files=list(self._paths),
                    error=str(error),
                )
        return self._value

    def _signature(self) -> Signature:
        return tuple(_signature_of(path) for path in self._paths)


def _signature_of(path: str) -> tuple[int, int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ctime_ns, status.st_ino, status.st_size
