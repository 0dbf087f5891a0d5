"""Lets code in this process call gRPC handlers without a socket.

The JSON gateway and the Lock and Election services use it, so their calls get the same validation,
authentication and metrics as those of gRPC clients. The classes imitate the transport's `UnaryCall`
and `StreamingCall`. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from typing import Any

from kvserver.errors import Code, DamagedDatabase, RequestError, Stopped
from kvserver.platform.scheduler import cancelled_future
from kvserver.transport import Method, RpcError, StreamingCall, UnaryCall
from kvserver.transport.memory_share import SMALL_BYTES
from kvserver.transport.remote import Remote

Metadata = Mapping[str, str | bytes]
Handler = Callable[[Any, bytes], Any]
Log = Callable[[str, str, dict[str, Any]], None]
"""A log function: (level, message, fields)."""

HIGH_WATER_BYTES = 256 * 1024
"""An in-process stream's handler must stop sending when this many response bytes are unread."""
DEADLINE_TEXT = "context deadline exceeded"
RESPONSE_COPIES = 5
"""The memory that a response needs, as a multiple of its encoded size. The gateway holds the
encoded response, the parsed response, and two copies of the larger JSON text."""


class FutureWaiter:
    """Lets a coroutine await the result of a Raft proposal or an RPC. Like a gRPC call, it receives
    the result through `reply`, `fail` or `fail_with`."""

    __slots__ = ("future",)

    def __init__(self) -> None:
        self.future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def reply(self, body: bytes) -> None:
        if not self.future.done():
            self.future.set_result(body)

    def fail(self, code: int, message: str) -> None:
        self.fail_with(RequestError(message, Code(code)))

    def fail_with(self, error: BaseException) -> None:
        if not self.future.done():
            self.future.set_exception(error)

    async def result(self) -> bytes:
        """Wait for the reply, or raise the error."""
        try:
            return await self.future
        except Exception:
            # Drop the future, because its exception's traceback would form a reference cycle.
            self.future = cancelled_future(self.future.get_loop())
            raise


class LocalCall(FutureWaiter):
    """An in-process unary RPC. `method` is None if the handler itself checks permissions."""

    __slots__ = ("cancelled", "deadline", "metadata", "method", "on_cancel", "remote")

    response_copies = RESPONSE_COPIES

    def __init__(self, metadata: Metadata, remote: Remote, method: Method | None = None) -> None:
        super().__init__()
        self.metadata = metadata
        self.remote = remote
        self.method = method
        self.deadline: float | None = None
        self.cancelled = False
        self.on_cancel: Callable[[], object] | None = None

    @property
    def done(self) -> bool:
        return self.future.done()

    def reply(self, body: bytes) -> None:
        # Count the response in the memory budget until the caller's task has taken it.
        if not self.done:
            self.remote.responses.hold(self, len(body) * RESPONSE_COPIES)
        super().reply(body)

    def cancel(self) -> None:
        """Cancel the call, because the caller no longer waits for the response."""
        self.cancelled = True
        self.future.cancel()
        on_cancel = self.on_cancel
        self.on_cancel = None
        if on_cancel is not None:
            on_cancel()

    async def run(self, body: bytes) -> bytes:
        """Call the RPC method with the encoded request `body`, and return the encoded reply.
        Enforces the deadline, updates the metrics and raises the handler's errors."""
        assert self.method is not None
        counters = self.method.counters
        on_handled = self.method.on_handled
        counters.started += 1
        counters.received(1, len(body))
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            async with asyncio.timeout_at(self.deadline) as deadline:
                reply = await self.call_handler(self.method.handler, body)
        except BaseException as error:
            if isinstance(error, TimeoutError) and deadline.expired():
                error = RequestError(DEADLINE_TEXT, Code.DEADLINE_EXCEEDED)
            counters.ended(code_of(error))
            raise error from None
        else:
            counters.ended(Code.OK)
            counters.sent(1, len(reply))
            return reply
        finally:
            if on_handled is not None:
                on_handled(loop.time() - started_at)

    async def call_handler(self, handler: Handler, body: bytes) -> bytes:
        """Run an RPC handler with the request `body` and return the encoded reply. Raises
        `RequestError` if the handler reports an error."""
        reply = handler(self, body)
        if asyncio.iscoroutine(reply):
            return bytes(await reply)
        if reply is not None:
            return bytes(reply)
        try:
            return await self.result()
        except asyncio.CancelledError:
            self.cancel()
            raise
        finally:
            self.remote.responses.release(self)


class LocalStream:
    """An in-process streaming RPC. Requests come from an iterator; `take` returns the responses.
    Responses count in the memory budget until they are taken or `close` is called."""

    response_copies = RESPONSE_COPIES

    def __init__(
        self,
        metadata: Metadata,
        remote: Remote,
        requests: AsyncIterator[bytes],
        method: Method | None = None,
    ) -> None:
        self.metadata = metadata
        self.remote = remote
        self.method = method
        self.deadline: float | None = None
        self.cancelled = False
        self.done = False
        self.on_cancel: Callable[[], object] | None = None
        self.on_writable: Callable[[], None] | None = None
        self.queued_bytes = 0
        self._failures: list[BaseException] = []
        self._requests = requests
        self._replies: deque[list[bytes]] = deque()
        self._is_full = False
        self._room_request = object()
        """The key under which the stream waits for room in the memory budget. The budget already
        uses `self` as the key for the stream's unread responses."""
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._drained = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    # -- for the handler

    def __aiter__(self) -> LocalStream:
        return self

    async def __anext__(self) -> bytes:
        if self.done:
            raise StopAsyncIteration
        body = await anext(self._requests)
        if self.method is not None:
            self.method.counters.received(1, len(body))
        return body

    @property
    def writable(self) -> bool:
        return not self._is_full

    @property
    def batch_bytes_max(self) -> int:
        return self.remote.streams.batch_bytes_max

    def admit(self, size: int) -> bool:
        """Whether the memory budget has room for a response of `size` bytes. If not, `on_writable`
        is called when there is room."""
        account = self.remote.streams
        if size <= SMALL_BYTES or self.done or account.fits(size, RESPONSE_COPIES):
            return True
        account.notify_room(self._room_request, size, self._notify_writable, RESPONSE_COPIES)
        return False

    def _high_water_bytes(self) -> int:
        return min(HIGH_WATER_BYTES, self.batch_bytes_max // RESPONSE_COPIES)

    def send(self, body: bytes) -> None:
        self.send_parts([body])

    def send_parts(self, parts: list[bytes]) -> None:
        if self.done:
            return
        size = sum(map(len, parts))
        if self.method is not None:
            self.method.counters.sent(1, size)
        # Don't join the parts, because many streams may share them.
        self._replies.append(parts)
        self.queued_bytes += size
        self.remote.streams.hold(self, self.queued_bytes * RESPONSE_COPIES)
        if not self._is_full and self.queued_bytes >= self._high_water_bytes():
            self._is_full = True
        self._changed.set()

    def send_many(self, bodies: list[bytes]) -> None:
        for body in bodies:
            self.send(body)

    def send_headers(self) -> None:
        """Do nothing: a local stream has no headers."""

    async def drain(self) -> None:
        while self._is_full and not self.done:
            self._drained.clear()
            await self._drained.wait()

    def fail(self, code: int, message: str) -> None:
        self._end(RequestError(message, Code(code)))
        if self._task is not None:
            # Cancel the handler, because it may be waiting for a request.
            self._task.cancel()

    # -- for the caller

    def start(self, work: Coroutine[Any, Any, None], seconds: float | None = None) -> None:
        """Run the handler's coroutine `work` in a new task. If `seconds` is given, the stream fails
        with DEADLINE_EXCEEDED after that time."""
        if self.method is not None:
            self.method.counters.started += 1
        if seconds is not None:
            self.deadline = self._loop.time() + seconds
            self._timer = self._loop.call_at(self.deadline, self._expire)
        self._task = self._loop.create_task(work)
        self._task.add_done_callback(self._handler_done)

    async def take(self) -> list[bytes] | None:
        """Wait for the next response, and return it as a list of byte strings to concatenate.
        Return None if the stream has ended. If the stream has failed, the first call after its last
        response raises the error."""
        # Resume a paused handler only now, when the client asks for another response. That way,
        # no responses are built for a client that has stopped reading.
        if self._is_full and self.queued_bytes <= self._high_water_bytes() // 2:
            self._is_full = False
            self._drained.set()
            if self.on_writable is not None:
                self._loop.call_soon(self._notify_writable)
        while not self._replies:
            if self.done:
                if self._failures:
                    # Remove the error, because keeping it would form a reference cycle.
                    raise self._failures.pop()
                return None
            self._changed.clear()
            await self._changed.wait()
        parts = self._replies.popleft()
        self.queued_bytes -= sum(map(len, parts))
        self.remote.streams.hold(self, self.queued_bytes * RESPONSE_COPIES)
        return parts

    def close(self) -> None:
        """End the stream, because the caller no longer reads it."""
        self._cancel(RequestError("context canceled", Code.CANCELLED))
        self._replies.clear()
        self.remote.streams.release(self)

    def _expire(self) -> None:
        self._cancel(RequestError(DEADLINE_TEXT, Code.DEADLINE_EXCEEDED))

    def _cancel(self, error: RequestError) -> None:
        if not self.done:
            self.cancelled = True
            on_cancel = self.on_cancel
            self._end(error)
            if on_cancel is not None:
                on_cancel()
        if self._task is not None:
            self._task.cancel()

    def _notify_writable(self) -> None:
        if self.on_writable is not None:
            self.on_writable()

    def _handler_done(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if task.cancelled():
            self._end(RequestError("the server interrupted the call", Code.UNAVAILABLE))
        else:
            self._end(task.exception())

    def _end(self, failure: BaseException | None) -> None:
        if self.done:
            return
        self.done = True
        if failure is not None:
            self._failures.append(failure)
        if self._timer is not None:
            self._timer.cancel()
        if self.method is not None:
            self.method.counters.ended(Code.OK if failure is None else code_of(failure))
        self.on_cancel = None
        self.on_writable = None
        self.remote.streams.release(self._room_request)
        self._changed.set()
        self._drained.set()


def code_of(error: BaseException) -> int:
    if isinstance(error, (RequestError, RpcError)):
        return int(error.code)
    if isinstance(error, asyncio.CancelledError):
        return int(Code.CANCELLED)
    return int(Stopped.code if isinstance(error, DamagedDatabase) else Code.INTERNAL)


def status_of(error: BaseException, path: str, log: Log) -> tuple[int, str]:
    """Convert an exception to a gRPC status (code, message). An unexpected exception is logged, and
    the client gets only a generic message."""
    if isinstance(error, (RequestError, RpcError)):
        return int(error.code), error.message
    if isinstance(error, DamagedDatabase):
        return int(Stopped.code), Stopped.message
    log("error", "handler failed", {"method": path, "error": repr(error), "exc": error})
    return int(Code.INTERNAL), "internal error"


AnyCall = UnaryCall | LocalCall
AnyStream = StreamingCall | LocalStream
"""A streaming gRPC call, either from the network or from this process. Handlers must use this type
in annotations, because mypyc checks argument types at run time."""
