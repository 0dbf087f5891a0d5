"""A single-voter raft node and the runtime of a member, on a loop and a clock that tests move."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from kvserver.member.runtime import Runtime, Wakeup
from kvserver.membership.ids import RequestIds
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Scheduler
from kvserver.raft.config import Config
from kvserver.raft.rawnode import RawNode
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import ConfState


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now


class Parts:
    """The objects that the parts of a member are created with. The node has campaigned already."""

    def __init__(self, voters: tuple[int, ...] = (1,)) -> None:
        self.clock = Clock()
        loop = asyncio.get_running_loop()
        config: Any = SimpleNamespace(max_request_bytes=1000, election_timeout=1000)
        scheduler = Scheduler(loop, self.clock.monotonic)
        self.runtime = Runtime(loop, self.clock, Logger(()), config, Wakeup(loop), scheduler)  # type: ignore[arg-type]
        self.counters = self.runtime.counters
        self.node = RawNode(
            Config(id=1, random=lambda low, high: low, pre_vote=False),
            MemoryStorage(conf_state=ConfState(voters)),
        )
        self.request_ids = RequestIds(1, 0)
        self.node.campaign()
        self.persist()

    def persist(self) -> None:
        """Mark all of raft's pending Readys as persisted."""
        while self.node.has_ready():
            self.node.persisted(self.node.ready().number)


class Recorder:
    """A waiter that keeps its outcomes."""

    cancelled = False
    on_cancel: Any = None

    def __init__(self) -> None:
        self.outcomes: list[object] = []

    def reply(self, body: bytes) -> None:
        self.outcomes.append(body)

    def fail(self, code: int, message: str) -> None:
        self.outcomes.append(message)
