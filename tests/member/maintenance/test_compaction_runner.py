"""A compaction keeps its flushes small, unless it has to keep up with heavy writes."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kvserver.limits import COMPACTION_FLUSH_BYTES
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.storage.mvcc.compaction import CompactionStep
from tests.support.members.manual_loop import ManualLoop


@pytest.mark.parametrize(("written_bytes", "steps"), [(0, 4), (10 * COMPACTION_FLUSH_BYTES, 164)])
def test_compaction_does_more_steps_per_flush_under_heavier_writes(
    written_bytes: int, steps: int
) -> None:
    loop = ManualLoop()
    config = SimpleNamespace(compaction_sleep_interval=0.01)
    runtime: Any = SimpleNamespace(scheduler=loop.scheduler, clock=loop, log=None, config=config)
    waiting: list[Callable[[], None]] = []
    storage = Mock(flushed_bytes=10**9, when_durable=waiting.append)
    storage.read_ahead.is_active = False
    job = Mock(last_step=CompactionStep(batches=1, dirty_bytes=COMPACTION_FLUSH_BYTES // 4))
    job.step.side_effect = [False] * 1000
    CompactionRunner(runtime, storage).add(job)
    for flushes in (1, 2, 3):
        storage.flushed_bytes += written_bytes
        loop.run()
        assert job.step.call_count == flushes * steps
        waiting.pop()()
