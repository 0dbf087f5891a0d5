"""Keeps the threads of a forked child off the stacks of its parent's threads.

gRPC starts threads in a child, which fail the inherited calls and then wake the threads that waited
for them, through records on their stacks. Those threads no longer exist, and glibc gives their
stacks to new ones, so the child crashes. But glibc reuses a stack only if it is large enough, and
at most four times too large."""

from __future__ import annotations

from contextlib import suppress
from itertools import cycle

DURING_FORKS = cycle(4.25 + step / 2048 for step in range(1024))
"""Threads of the parent that start during a fork get such a stack too, so it must not be small. It
fits neither the parent's later threads nor those of the next children."""
IN_PARENT = 1.0
IN_CHILD = 1.125

_usual_bytes = 0


def scale_new_stacks(factor: float) -> None:
    """Set the default stack size of new threads to a multiple of the usual one. Without glibc, this
    does nothing."""
    global _usual_bytes
    with suppress(ImportError, OSError, AttributeError):
        import ctypes

        libc = ctypes.PyDLL(None)
        attributes, size = (ctypes.c_uint64 * 16)(), ctypes.c_size_t()
        if not hasattr(libc, "gnu_get_libc_version") or libc.pthread_getattr_default_np(attributes):
            return
        libc.pthread_attr_getstacksize(attributes, ctypes.byref(size))
        _usual_bytes = _usual_bytes or size.value
        libc.pthread_attr_setstacksize(attributes, ctypes.c_size_t(int(_usual_bytes * factor)))
        libc.pthread_setattr_default_np(attributes)
        libc.pthread_attr_destroy(attributes)
