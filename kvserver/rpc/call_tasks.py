"""Runs asyncio tasks that answer unary gRPC calls, for handlers that can't answer at once."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from kvserver.rpc.local_call import AnyCall

Work = Callable[..., Awaitable[Any]]
"""A coroutine function that returns a call's response, or None if other code will send it."""


class CallTasks:
    """Tracks the asyncio tasks that are answering the calls of one gRPC service."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(
        self, call: AnyCall, work: Work, *arguments: Any, outlives_call: bool = False
    ) -> None:
        """Answer `call` with the result or the exception of `work(*arguments)`. The task is
        cancelled with the call, unless `outlives_call` is set."""
        task = asyncio.create_task(_answer(call, work, arguments))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if not outlives_call:
            call.on_cancel = task.cancel


async def _answer(call: AnyCall, work: Work, arguments: tuple[Any, ...]) -> None:
    try:
        reply = await work(*arguments)
        if reply is not None:
            call.reply(reply)
    except Exception as error:
        call.fail_with(error)
