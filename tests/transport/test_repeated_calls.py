"""The transport doesn't make clients repeat a call that may have run (spec/wire-api.md §5.5)."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import h2.events
import pytest
import uvloop

from kvserver.platform.scheduler import Scheduler
from kvserver.transport.turns import Turns
from tests.transport.running import H2Client, message, running, wait_for


def test_call_deadline_counts_from_request_arrival_not_from_the_start_of_the_loop_iteration() -> (
    None
):
    async def scenario() -> None:
        async with running(
            turns=Turns(Scheduler(asyncio.get_running_loop(), time.monotonic))
        ) as run:
            client = await H2Client.connect(run.port)
            await client.ended(client.request("/pkg.Svc/Echo", message(b"")))
            (connection,) = run.server.context.connections
            client.flush = lambda: None  # type: ignore[method-assign]
            client.request("/pkg.Svc/Never", message(b""), [("grpc-timeout", "5S")])
            busy_until = time.monotonic() + 0.02
            while (sent := time.monotonic()) < busy_until:
                continue
            connection.data_received(client.h2.data_to_send())
            await wait_for(run.service.arrived)
            assert run.service.calls[-1].deadline >= sent + 5
            await client.close()

    uvloop.run(scenario())


@pytest.mark.parametrize("name", ["Never", "Slowly"])
async def test_write_request_fails_with_unavailable_after_its_deadline(name: str) -> None:
    async with running() as run:
        run.server.context.methods[f"/pkg.Svc/{name}"].write_timeout_text = "timed out"
        client = await H2Client.connect(run.port)
        stream = client.request(f"/pkg.Svc/{name}", message(b"x"), [("grpc-timeout", "30m")])
        fields, _ = await client.answer(stream)
        assert (fields["grpc-status"], fields["grpc-message"]) == ("14", "timed out")
        await client.close()


async def test_call_fails_with_unavailable_if_the_server_cancels_its_handler() -> None:
    async with running() as run:
        client = await H2Client.connect(run.port)
        stream = client.request("/pkg.Svc/Slowly", message(b"x"))
        await wait_for(run.service.arrived)
        (task,) = [t for t in asyncio.all_tasks() if t.get_coro().__name__ == "slowly"]  # type: ignore[union-attr]
        task.cancel()
        fields, _ = await client.answer(stream)
        assert fields["grpc-status"] == "14"
        await client.close()


@pytest.mark.parametrize("end", [lambda c: c.abort(), lambda c: c.fault(1, "a reason")])
async def test_stream_opened_after_goaway_is_not_handled(end: Any) -> None:
    """Input may still arrive, for example while a thread sends a large response."""
    async with running() as run:
        client = await H2Client.connect(run.port)
        first = client.request("/pkg.Svc/Echo", message(b"first"))
        await client.ended(first)
        (connection,) = run.server.context.connections
        client.flush = lambda: None  # type: ignore[method-assign]
        second = client.request("/pkg.Svc/Echo", end=False)
        headers = client.h2.data_to_send()
        client.h2.send_data(second, message(b"second"), end_stream=True)
        end(connection)
        connection.data_received(headers)
        connection.data_received(client.h2.data_to_send())
        await client.until(lambda _: client.of(h2.events.ConnectionTerminated))
        assert client.of(h2.events.ConnectionTerminated)[0].last_stream_id == first
        assert [call.request for call in run.service.calls] == [b"first"]
        await client.close()
