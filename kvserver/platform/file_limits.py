"""Derives the listeners' connection limits from the process's limit on open files.

Some file descriptors are reserved, as in etcd, because the member would have to stop if it couldn't
open a WAL file."""

from __future__ import annotations

import contextlib
import resource
from typing import NamedTuple

from kvserver.errors import FatalError

RESERVED = 150


def raise_limit() -> int:
    """Try to raise the soft limit on open files to the hard limit. Return the new soft limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        soft = hard
    return soft if soft != resource.RLIM_INFINITY else 2**31 - 1


class ConnectionsMax(NamedTuple):
    """The connection limit for each kind of listener. The limits are separate, so that clients
    can't use up the connections of peers."""

    clients: int
    peers: int
    metrics: int
    forwarded: int
    """The limit on outgoing connections that forward requests to the leader."""


def connections_max(limit: int) -> ConnectionsMax:
    """Divide the open file limit among the listeners. Raises `FatalError` if it is too low."""
    if limit <= RESERVED:
        raise FatalError(
            "file descriptor limit of etcd process is too low; please set higher: "
            f"limit {limit}, recommended more than {RESERVED}"
        )
    total = limit - RESERVED
    peers, small = max(1, total // 8), max(1, total // 32)
    return ConnectionsMax(max(1, total - peers - 2 * small), peers, small, small)
