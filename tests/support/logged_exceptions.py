"""Fails a test during which a member logs a traceback or an exception that no code has handled.

A test that provokes one has the marker `logs_exceptions`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from subprocess import Popen

import pytest

UNHANDLED = (
    "Traceback (most recent call last)", "exception was never retrieved", "was never awaited",
    'handler failed"', '"msg":"connection failed"',
)  # fmt: skip
SHOWN_CHARACTERS_MAX = 3000

_logs: dict[Popen[bytes], int] = {}
"""The file descriptor of each member's log, which may be deleted before it is read."""
_found: list[str] = []


def follow(process: Popen[bytes], path: os.PathLike[str], offset: int) -> None:
    """Check what `process` writes to `path` from `offset` on."""
    for earlier in [earlier for earlier in _logs if earlier.returncode is not None]:
        _read(earlier)
    _logs[process] = os.open(path, os.O_RDONLY)
    os.lseek(_logs[process], offset, os.SEEK_SET)


def check(text: str) -> None:
    for mark in filter(text.__contains__, UNHANDLED):
        start = text.rfind("\n", 0, text.index(mark)) + 1
        _found.append(text[start : start + SHOWN_CHARACTERS_MAX])


def _read(process: Popen[bytes]) -> None:
    has_ended = process.returncode is not None
    with open(_logs.pop(process) if has_ended else _logs[process], "rb", closefd=has_ended) as log:
        check(log.read().decode(errors="replace"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    try:
        yield
    finally:
        for process in list(_logs):
            _read(process)
        found, _found[:] = _found[:], []
    if found and not item.get_closest_marker("logs_exceptions"):
        pytest.fail(f"A member has logged an exception:\n{found[0]}", pytrace=False)
