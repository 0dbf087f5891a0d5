"""Finds out how many open files and processors, and how much memory, this process may use.

Each connection needs a file descriptor, so the limit on open files also limits the connections. As
in etcd, some descriptors are reserved for files: a member that can't open a WAL file must stop."""

from __future__ import annotations

import contextlib
import os
import resource
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import NamedTuple

from kvserver.errors import FatalError
from kvserver.platform import system

RESERVED_DESCRIPTORS = 150

CPU_LIMITS = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))
"""The cgroup files (v2 and v1) that hold a CPU quota and its period."""
MEMORY_LIMITS = ("memory.max", "memory.high", "memory.limit_in_bytes")
ROOT = Path("/")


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


def available_cores(root: Path = ROOT) -> int:
    """Number of processors that this process may use, within the limit of its container or
    service."""
    cores = system.processor_count()
    for cgroup, names in product(_cgroups(root, "cpu"), CPU_LIMITS):
        try:
            text = " ".join((cgroup / name).read_text() for name in names)
            quota, period = map(int, text.split())
        except (OSError, ValueError):
            # The files belong to the other cgroup version, or the quota is "max" (no limit).
            continue
        if quota > 0:
            cores = min(cores, max(1, quota // period))
    return cores


def available_memory_bytes(root: Path = ROOT) -> int:
    """The memory that this process may use, within the limit of its container or service."""
    size = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for cgroup, name in product(_cgroups(root, "memory"), MEMORY_LIMITS):
        # Skip the file if it belongs to the other cgroup version, or says "max" (no limit).
        with contextlib.suppress(OSError, ValueError):
            size = min(size, int((cgroup / name).read_text()))
    return size


def _cgroups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and its parents, whose limits all apply. In a
    container, only the top one may exist."""
    top = root / "sys/fs/cgroup"
    yield from (top, top / controller)
    try:
        lines = os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        directory = top / controller if controllers else top  # v2 lists no controllers
        for name in filter(None, path.split("/")):
            directory /= name
            yield directory
