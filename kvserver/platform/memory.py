"""Tunes the C library's memory allocator."""

from __future__ import annotations

import ctypes

# Parameters of mallopt(3)
M_TRIM_THRESHOLD = -1
M_TOP_PAD = -2
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8

MMAP_BYTES_MIN = 8 * 1024 * 1024
"""Memory blocks of at least this size are returned to the operating system when they are freed."""
FREE_BYTES_MAX = 64 * 1024 * 1024
GROWTH_BYTES = 16 * 1024 * 1024


def keep_freed_memory() -> None:
    """Keep up to `FREE_BYTES_MAX` of freed memory for the next allocations.

    By default, glibc returns the memory of each large response to the system, so the next response
    causes a page fault for every 4 kB. That takes more time than copying the data.
    """
    _mallopt(M_MMAP_THRESHOLD, MMAP_BYTES_MIN)
    _mallopt(M_TRIM_THRESHOLD, FREE_BYTES_MAX)
    _mallopt(M_TOP_PAD, GROWTH_BYTES)


def return_freed_memory() -> None:
    """Configure the allocator to return large freed blocks to the operating system, and to use one
    heap for all threads. Call this before starting threads.

    By default, glibc has up to eight heaps per core, and each heap stays at its peak size. A
    process with many threads that occasionally need much memory would therefore keep growing."""
    _mallopt(M_MMAP_THRESHOLD, 128 * 1024)
    _mallopt(M_ARENA_MAX, 1)


def _mallopt(parameter: int, value: int) -> None:
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # only glibc has it
    if mallopt is not None:
        mallopt(parameter, value)
