"""Lets a process fork while its clients are idle, as gunicorn and `multiprocessing` do.

gRPC has two problems with a fork:

- It skips its own preparation for the fork while any thread is in a call.
- In older releases, an inherited connection can break the child's connections.

So before a fork, idle clients end their threads and close their channels. If a client is in use,
the process still forks, but every call in the child raises RuntimeError."""

from __future__ import annotations

import os
import sys
import threading
import weakref
from functools import cache
from inspect import unwrap
from typing import Protocol

import grpc

from kvserver.client.waiting import THREAD_NAME, monotonic

STOP_SECONDS_MAX = 5.0
"""How long a fork waits for the threads and channels of idle clients to end."""


class Forkable(Protocol):
    """The part of `Transport` that a fork needs."""

    @property
    def has_channels(self) -> bool: ...
    @property
    def has_shared_parts(self) -> bool:
        """Whether the client is open, and has parts that its calls share (`Transport.shared`)."""

    def stop_if_idle(self) -> bool:
        """Begin to stop the client's threads and channels. Return False if the client is in use."""

    def begin_in_child(self) -> object:
        """In a forked child, replace the inherited channels and the objects that use them. Return
        the inherited objects, which the caller must keep."""


is_grpc_usable = True
"""False in a child process that was forked while a client was in use."""
_transports = weakref.WeakSet[Forkable]()
_is_prepared = False
"""Whether `_before_fork` has run. uWSGI may skip it, and call only `_after_fork_in_child`."""
_inherited: list[object] = []
"""The parent's channels and streams. A child keeps them, because closing them hangs."""


def register(transport: Forkable) -> None:
    _transports.add(transport)


def uses_gevent() -> bool:
    """Whether gevent has replaced this process's threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@cache
def keep_grpc_initialized() -> object:
    """Keep gRPC initialized, by opening a channel that never connects or closes.

    When its last channel closes, gRPC shuts down in the background. Older releases crash or hang if
    the process forks during that time."""
    if uses_gevent():
        return None  # gRPC's greenlet would keep running, and a forked worker would never exit
    return unwrap(grpc.insecure_channel)("127.0.0.1:1")


def _before_fork() -> None:
    global _is_prepared
    _is_prepared = True
    deadline = monotonic() + STOP_SECONDS_MAX
    while is_grpc_usable and monotonic() < deadline:
        transports = [*_transports]
        if not all(transport.stop_if_idle() for transport in transports):
            return
        has_channels = any(transport.has_channels for transport in transports)
        if not has_channels and all(thread.name != THREAD_NAME for thread in threading.enumerate()):
            return
        threading.Event().wait(0.002)


def _after_fork_in_child() -> None:
    global is_grpc_usable
    if _is_prepared:
        was_in_use = any(transport.has_channels for transport in _transports)
    else:
        was_in_use = any(transport.has_shared_parts for transport in _transports)
    if was_in_use:
        is_grpc_usable = False
    for transport in _transports:
        _inherited.append(transport.begin_in_child())


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
