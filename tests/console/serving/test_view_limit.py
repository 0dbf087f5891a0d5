"""The limit on views that run at the same time."""

import asyncio

import pytest

from console.serving.application import ViewLimit


@pytest.mark.parametrize("ending", ["responds", "fails"])
async def test_request_waits_until_the_running_view_responds_or_fails(ending: str) -> None:
    started: asyncio.Queue[int] = asyncio.Queue()
    endings: asyncio.Queue[str] = asyncio.Queue()

    async def view(scope, receive, send) -> None:
        started.put_nowait(scope["number"])
        if await endings.get() == "fails":
            raise OSError
        await send({"type": "http.response.start"})

    async def stalled_reader(message) -> None:
        await asyncio.Event().wait()

    limited = ViewLimit(view, 1)
    tasks = [asyncio.create_task(limited({"number": n}, None, stalled_reader)) for n in range(3)]
    for number in range(3):
        assert await started.get() == number
        assert started.empty()
        endings.put_nowait(ending)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
