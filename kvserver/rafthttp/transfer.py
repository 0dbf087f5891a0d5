"""Limits and helpers of both the sender and the receiver of databases (spec/peer.md §4.2)."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor
from typing import NamedTuple

from kvserver.limits import (
    PEER_SNAPSHOTS_MAX,
    SNAPSHOT_LOG_HOLD_SECONDS,
    SNAPSHOT_RESPONSE_SECONDS,
    SNAPSHOT_STALL_SECONDS,
)


class TransferLimits(NamedTuple):
    """Limits that are not configurable; tests make them small."""

    transfers_max: int = PEER_SNAPSHOTS_MAX
    stall_seconds: float = SNAPSHOT_STALL_SECONDS
    """Maximum time without progress."""
    response_seconds: float = SNAPSHOT_RESPONSE_SECONDS
    log_hold_seconds: float = SNAPSHOT_LOG_HOLD_SECONDS


def submit_cleanup(thread: Executor, work: Callable[[], object]) -> None:
    """Run `work`, which closes or removes a file, in `thread` without waiting for it. If the thread
    has stopped, run it immediately."""
    try:
        thread.submit(work)
    except RuntimeError:
        work()
