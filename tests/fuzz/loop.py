"""An event loop with virtual time and in-memory connections. Timeouts take no real time, and an
input always leads to the same run."""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import Callable
from typing import Any

from tests.fuzz.choices import Choices

ITERATION_SECONDS = 0.0002
CLOCK_READ_SECONDS = 0.00001


class VirtualClock(selectors.SelectSelector):
    """A selector that advances the clock to the next timer instead of waiting."""

    now = 0.0
    is_measured = False
    """Whether a member is serving. Its start and its stop may take long."""
    busy_seconds_max = 0.0
    """The most processor time that an iteration of the loop has taken while `is_measured`."""
    _selected_at: float | None = None

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "all tasks wait, and no timer is left"
        used = time.thread_time() if self.is_measured else None
        if used is not None and self._selected_at is not None:
            self.busy_seconds_max = max(self.busy_seconds_max, used - self._selected_at)
        self._selected_at = used
        self.now += max(timeout, ITERATION_SECONDS)
        return []

    def monotonic(self) -> float:
        self.now += CLOCK_READ_SECONDS
        return self.now

    def wall(self) -> float:
        return 1_700_000_000 + self.now


class Wire(asyncio.Transport):
    """The member's end of an in-memory connection. The fuzz target acts as the other end."""

    def __init__(self, protocol: Any, on_write: Callable[[Wire], None] | None = None) -> None:
        super().__init__({"peername": ("127.0.0.1", 50000)})
        self.output = bytearray()
        self._loop = asyncio.get_running_loop()
        self._protocol = protocol
        self._on_write = on_write
        self._input: list[bytes | None] = []
        self._is_reading = True
        self._is_closing = False
        protocol.connection_made(self)

    def send(self, *pieces: bytes | None) -> None:
        """Deliver one piece per iteration of the loop. None is the end of the input."""
        self._input += [piece for piece in pieces if piece != b""]
        self._loop.call_soon(self._deliver)

    async def send_slowly(self, choose: Choices, data: bytes) -> None:
        """Send the data in pieces, sometimes without reading the output meanwhile."""
        is_full = choose.one_in(8) and not self._is_closing
        if is_full:
            self._protocol.pause_writing()
        self.send(*choose.pieces(data))
        await asyncio.sleep(choose.one_of((0, 0, 0.005)))
        if is_full and not self._is_closing:
            self._protocol.resume_writing()

    def _deliver(self) -> None:
        if not self._input or not self.is_reading():
            return
        piece = self._input.pop(0)
        self._loop.call_soon(self._deliver)
        if piece is not None:
            self._protocol.data_received(piece)
        elif not self._protocol.eof_received():
            self.close()
        else:
            self._input.clear()

    def write(self, data: Any) -> None:
        self.output += data
        if self._on_write is not None:
            self._loop.call_soon(self._on_write, self)

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._loop.call_soon(lambda: self._protocol.connection_lost(None))

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def is_reading(self) -> bool:
        return self._is_reading and not self._is_closing

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self.send()

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: there is no write buffer."""


class Listener:
    def __init__(self, accept: Callable[[], asyncio.Protocol]) -> None:
        self.accept = accept

    def close(self) -> None:
        """Do nothing: there is no socket."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that runs executor jobs immediately and records every unhandled exception."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        super().__init__(self.clock)
        self.failures: list[BaseException] = []
        self.listeners: dict[str, Listener] = {}
        self.answer: Callable[[Wire], None] | None = None
        """Called when the member has written to a peer. If None, outgoing connections are
        refused."""
        self._tasks: list[asyncio.Task[Any]] = []

    def time(self) -> float:
        return self.clock.now

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        self._tasks.append(super().create_task(coro, **options))
        return self._tasks[-1]

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.failures.append(context.get("exception") or RuntimeError(context["message"]))
        super().call_exception_handler(context)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Do nothing: the runner reports `failures`."""

    def close(self) -> None:
        """Close the loop. Task exceptions that were never retrieved are failures: they stop a real
        member."""
        self.failures += [task.exception() for task in self._tasks if task._log_traceback]
        super().close()

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    async def shutdown_default_executor(self, *timeout: Any) -> None:
        """Do nothing: there is no executor."""

    async def create_unix_server(self, protocol_factory: Any, path: Any, **options: Any) -> Any:
        self.listeners[path] = Listener(protocol_factory)
        return self.listeners[path]

    async def create_connection(self, protocol_factory: Any, host: str, *_: Any, **__: Any) -> Any:
        host.encode("idna")  # as real loops do
        if self.answer is None:
            raise ConnectionRefusedError
        protocol = protocol_factory()
        return Wire(protocol, self.answer), protocol

    async def start_tls(self, transport: Any, *_: Any, **__: Any) -> Any:
        return transport

    async def create_unix_connection(self, *_: Any, **__: Any) -> Any:
        raise FileNotFoundError


def virtual_loop() -> VirtualLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    return loop


async def until(condition: Callable[[], object], seconds: float) -> bool:
    """Wait up to `seconds` of virtual time for the condition, and return whether it became true."""
    waited = 0.0
    while not condition() and waited < seconds:
        pause = max(waited, 0.002)
        await asyncio.sleep(pause)
        waited += pause
    return bool(condition())
