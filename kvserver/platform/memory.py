"""Tunes the C library's memory allocator."""

from __future__ import annotations

import ctypes

M_TRIM_THRESHOLD, M_TOP_PAD, M_MMAP_THRESHOLD = -1, -2, -3
"""Parameters of mallopt(3)."""
MMAP_BYTES_MIN = 8 * 1024 * 1024
"""Memory blocks of at least this size are returned to the operating system when they are freed."""
FREE_BYTES_MAX = 64 * 1024 * 1024
GROWTH_BYTES = 16 * 1024 * 1024


def keep_freed_memory() -> None:
    """Keep up to `FREE_BYTES_MAX` of freed memory for the next allocations.

    By default, glibc returns the memory of each large response to the system, so the next one
    causes a page fault for every 4 kB. That takes more time than copying the data.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # only glibc has it
    if mallopt is not None:
        mallopt(M_MMAP_THRESHOLD, MMAP_BYTES_MIN)
        mallopt(M_TRIM_THRESHOLD, FREE_BYTES_MAX)
        mallopt(M_TOP_PAD, GROWTH_BYTES)
