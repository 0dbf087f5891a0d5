"""Runs a test with both forms of the client. Tests are written for the blocking one."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from kvserver.client import AsyncClient, AsyncLease, AsyncWatch, Client
from kvserver.client.transport import Transport

Connect = Callable[..., Client]


class OnLoop:
    """Presents an object of the asyncio client as blocking, by awaiting its results on a real event
    loop in another thread."""

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._target, self._loop = target, loop

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        return (lambda *a, **k: self._adapt(found(*a, **k))) if callable(found) else found

    def __bool__(self) -> bool:
        return bool(self._target)

    def __enter__(self) -> OnLoop:
        self._await(self._target.__aenter__())
        return self

    def __exit__(self, *error: Any) -> None:
        self._await(self._target.__aexit__(*error))

    def __iter__(self) -> OnLoop:
        return self

    def __next__(self) -> Any:
        try:
            return self._await(anext(self._target))
        except StopAsyncIteration:
            raise StopIteration from None

    def _adapt(self, result: Any) -> Any:
        if isinstance(result, AsyncClient | AsyncLease | AsyncWatch) or inspect.isasyncgen(result):
            return OnLoop(result, self._loop)
        if inspect.isawaitable(result):
            return self._await(result)
        return result

    def _await(self, awaitable: Any) -> Any:
        async def wait() -> Any:
            return await awaitable

        return asyncio.run_coroutine_threadsafe(wait(), self._loop).result()


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    """A function with the arguments of `Client`. Its clients are closed after the test."""
    with closing(asyncio.new_event_loop()) as loop, ExitStack() as stack:
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        stack.callback(lambda: loop.run_until_complete(loop.shutdown_asyncgens()))
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)

        def create(*arguments: Any, **options: Any) -> Any:
            options = {"timeout_seconds": 60.0} | options
            if request.param == "blocking":
                return stack.enter_context(Client(*arguments, **options))
            return stack.enter_context(OnLoop(AsyncClient(*arguments, **options), loop))

        yield create


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The types of the requests that clients send, except for probes, renewals and sign-ins."""
    sent: list[str] = []
    real = Transport._call

    def record(self: Transport, endpoint: Any, method: Any, request: Any, *rest: Any, **named: Any):
        sent.append(type(request).__name__)
        return real(self, endpoint, method, request, *rest, **named)

    monkeypatch.setattr(Transport, "_call", record)
    return sent


@pytest.fixture
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renews a lease of 600 seconds ten times a second, so that its loss is noticed soon."""
    monkeypatch.setattr("kvserver.client.sessions.RENEWALS_PER_TTL", 6000)
