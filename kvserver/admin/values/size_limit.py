"""Limits the size of what is decompressed while a value is masked, formatted or compared.

A small value can contain any number of compressed parts, also inside each other, so its size is
known only after it has been read. Outside of `limited`, there is no limit."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field


class TooLarge(Exception):
    """The decompressed content exceeds the limit."""


@dataclass(slots=True)
class _Limit:
    left_bytes: int
    counted: set[bytes] = field(default_factory=set)


_current: ContextVar[_Limit | None] = ContextVar("size_limit", default=None)


@contextmanager
def limited(bytes_max: int) -> Iterator[None]:
    """Make the block raise `TooLarge` once it has decompressed more than `bytes_max` in all."""
    token = _current.set(_Limit(bytes_max))
    try:
        yield
    finally:
        _current.reset(token)


def count_unpacked(packed: bytes, size_bytes: int) -> None:
    """Note that `packed` was decompressed to `size_bytes`. Equal data counts only once."""
    limit = _current.get()
    if limit and packed not in limit.counted:
        limit.counted.add(packed)
        limit.left_bytes -= size_bytes
        if limit.left_bytes < 0:
            raise TooLarge
