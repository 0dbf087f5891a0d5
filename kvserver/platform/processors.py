"""The number of processors that a member may use."""

from __future__ import annotations

import os
from pathlib import Path

CGROUPS = "/sys/fs/cgroup"
CPU_LIMITS = (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"))
"""The cgroup files (v2 and v1) that hold a container's CPU quota and its period."""


def available_cores() -> int:
    """Number of processors that this process may use, with regard to the limit of its container."""
    cores = len(os.sched_getaffinity(0))
    for names in CPU_LIMITS:
        try:
            text = " ".join(Path(CGROUPS, name).read_text() for name in names)
            quota, period = map(int, text.split())
        except (OSError, ValueError):
            continue  # another version of control groups, or "max"
        if quota > 0:
            cores = min(cores, max(1, quota // period))
    return cores
