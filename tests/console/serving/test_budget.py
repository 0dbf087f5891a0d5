"""Which requests the memory budget starts, and which connections it closes."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from console.serving.budget import BYTES_MAX, MemoryBudget


@dataclass(eq=False)
class FakeConnection:
    budget: MemoryBudget
    size_bytes: int
    state: str = "open"

    def abort(self) -> None:
        self.state = "closed"
        self.budget.forget(self)

    def start_request(self) -> None:
        self.state = "started"
        self.budget.set_running(self, self.size_bytes)


def test_one_large_request_starts_while_small_ones_fill_the_budget() -> None:
    budget = MemoryBudget(1000)
    sizes = [BYTES_MAX // 100] * 110 + [BYTES_MAX // 2] * 2
    connections = [FakeConnection(budget, size_bytes) for size_bytes in sizes]

    async def enqueue() -> None:
        for connection in connections:
            budget.enqueue(connection, connection.size_bytes)
        await asyncio.sleep(0)

    asyncio.run(enqueue())
    assert [one.state for one in connections[-3:]] == ["open", "started", "open"]


def test_many_unfinished_requests_do_not_close_a_download() -> None:
    budget = MemoryBudget(1000)
    download = FakeConnection(budget, BYTES_MAX // 10)
    unfinished = [FakeConnection(budget, BYTES_MAX // 100) for _ in range(100)]
    for connection in [download, *unfinished]:
        budget.set_held(connection, connection.size_bytes, is_waiting=connection is not download)
    assert download.state == "open"
    assert sum(one.state == "closed" for one in unfinished) == 10
