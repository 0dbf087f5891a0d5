"""Responses of one loop iteration are sent in one write per connection (transport/outbox.py)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from kvserver.proto import rpc_pb2
from kvserver.transport.outbox import Outbox
from tests.support.members.in_process import running


class Loop:
    def __init__(self) -> None:
        self.soon: list[Callable[[], None]] = []

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.soon.append(callback)

    def iterate(self) -> None:
        soon, self.soon = self.soon, []
        for callback in soon:
            callback()


class Connection:
    def __init__(self) -> None:
        self.flushes = 0

    def flush(self) -> None:
        self.flushes += 1


def test_output_of_all_connections_is_written_in_the_next_event_loop_iteration() -> None:
    loop = Loop()
    outbox = Outbox(loop)  # type: ignore[arg-type]
    first, second = Connection(), Connection()
    outbox.add(first)
    outbox.add(second)
    assert len(loop.soon) == 1 and first.flushes == 0
    loop.iterate()
    assert (first.flushes, second.flushes) == (1, 1)
    loop.iterate()
    assert (first.flushes, second.flushes) == (1, 1)


def test_outbox_does_not_flush_a_connection_again_unless_it_has_new_output() -> None:
    loop = Loop()
    outbox = Outbox(loop)  # type: ignore[arg-type]
    connection = Connection()
    outbox.add(connection)
    outbox.flush()
    assert connection.flushes == 1
    loop.iterate()
    assert connection.flushes == 1
    outbox.add(connection)
    loop.iterate()
    assert connection.flushes == 2, "what comes later is not forgotten"


class CountingOutbox:
    """An outbox wrapper that records each flush."""

    def __init__(self, outbox: Outbox) -> None:
        self.outbox = outbox
        self.flushed: list[int] = []
        """How many connections each flush has written to."""

    def flush(self) -> None:
        self.flushed.append(len(self.outbox._waiting))
        self.outbox.flush()


@pytest.mark.integration
async def test_response_to_a_write_is_sent_in_the_event_loop_iteration_that_applies_the_write(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        traffic = member.server._services._traffic
        counting = CountingOutbox(traffic.outbox)
        traffic.outbox = counting  # type: ignore[assignment]
        await member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
        assert max(counting.flushed) == 1
