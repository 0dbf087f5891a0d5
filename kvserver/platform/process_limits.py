"""Finds out how many open files and processors, and how much memory, this process may use.

Each connection needs a file descriptor, so the limit on open files also limits the connections. As
in etcd, some descriptors are reserved for files: a member that can't open a WAL file must stop."""

from __future__ import annotations

import contextlib
import os
import resource
from pathlib import Path
from typing import NamedTuple

from kvserver.errors import FatalError
from kvserver.platform import system

RESERVED_DESCRIPTORS = 150

CGROUPS = "/sys/fs/cgroup"
CPU_LIMITS = (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"))
"""The cgroup files (v2 and v1) that hold a container's CPU quota and its period."""
MEMORY_LIMITS = ("memory.max", "memory/memory.limit_in_bytes")


def raise_open_files_limit() -> int:
    """Try to raise the soft limit on open files to the hard limit. Return the new soft limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):
        highest = system.open_files_max()
        resource.setrlimit(resource.RLIMIT_NOFILE, (highest, hard))
        soft = highest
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
    if limit <= RESERVED_DESCRIPTORS:
        raise FatalError(
            "file descriptor limit of etcd process is too low; please set higher: "
            f"limit {limit}, recommended more than {RESERVED_DESCRIPTORS}"
        )
    total = limit - RESERVED_DESCRIPTORS
    peers = max(1, total // 8)
    metrics = forwarded = max(1, total // 32)
    clients = max(1, total - peers - metrics - forwarded)
    return ConnectionsMax(clients, peers, metrics, forwarded)


def available_cores() -> int:
    """Number of processors that this process may use, within the limit of its container."""
    cores = system.processor_count()
    for names in CPU_LIMITS:
        try:
            text = " ".join(Path(CGROUPS, name).read_text() for name in names)
            quota, period = map(int, text.split())
        except (OSError, ValueError):
            # The files belong to the other cgroup version, or the quota is "max" (no limit).
            continue
        if quota > 0:
            cores = min(cores, max(1, quota // period))
    return cores


def available_memory_bytes() -> int:
    """The memory that this process may use, within the limit of its container."""
    size = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for name in MEMORY_LIMITS:
        # Skip the file if it belongs to the other cgroup version, or says "max" (no limit).
        with contextlib.suppress(OSError, ValueError):
            size = min(size, int(Path(CGROUPS, name).read_text()))
    return size
