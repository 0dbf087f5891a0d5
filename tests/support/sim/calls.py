"""Unary and streaming calls of clients over the simulated network.

A connection delivers everything in order or breaks. A cut link breaks it after a while, as
keep-alive pings would, and both ends are notified.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from kvserver.errors import RequestError
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rpc.local_call import LocalStream
from kvserver.transport.grpc.deadlines import expiry_seconds, expiry_status
from kvserver.transport.remote import Remote
from tests.support.sim.network import Fabric, Link

if TYPE_CHECKING:
    from tests.support.sim.loop import SimLoop
    from tests.support.sim.machine import Process

CLIENT = Remote("sim")
OPERATOR = Remote("sim", True, "root")
"""The identity in root's certificate. All clients use it, except those in users.py."""
UNAVAILABLE = 14
BREAK_SECONDS = 1.5
"""The time until one end of a connection notices that the other end is unreachable."""


class ServerCall:
    """The server's side of a unary call; it responds once."""

    __slots__ = (
        "_answer",
        "cancelled",
        "deadline",
        "done",
        "metadata",
        "method",
        "on_cancel",
        "remote",
    )

    response_copies = 1

    def __init__(self, method: Any, answer: Callable[[Any], None], token: str | None) -> None:
        self.metadata: Mapping[str, str] = {"token": token} if token else {}
        self.remote = OPERATOR if token is None else CLIENT
        self.method = method
        self.deadline = None
        self.cancelled = False
        self.done = False
        self.on_cancel: Callable[[], None] | None = None
        self._answer = answer

    def reply(self, body: bytes) -> None:
        if not self.done:
            self.done = True
            self._answer(body)

    def fail_with(self, error: BaseException) -> None:
        """Fail the call with an unexpected error. In a simulation, this also fails the run."""
        if not isinstance(error, RequestError):
            raise error
        self.fail(error.code, error.message)

    def fail(self, code: int, message: str) -> None:
        if not self.done:
            self.done = True
            self._answer(RequestError(message, code))  # type: ignore[arg-type]

    def cancel(self) -> None:
        """Handle the client's cancellation of the call."""
        if not self.done:
            self.done = True
            self._stop_handler()

    def expire(self) -> None:
        """Handle the expiry of the deadline. The timer wheel calls this."""
        if not self.done:
            self.fail(*expiry_status(self.method))
            self._stop_handler()

    def _stop_handler(self) -> None:
        self.cancelled = True
        on_cancel, self.on_cancel = self.on_cancel, None
        if on_cancel is not None:
            on_cancel()

    def dispatch(self, loop: SimLoop, body: bytes) -> None:
        """Run the handler, as the transport does."""
        try:
            reply = self.method.handler(self, body)
        except RequestError as error:
            self.fail(error.code, error.message)
            return
        if self.method.is_task:
            task = loop.create_task(reply)
            task.add_done_callback(self._task_done)
            self.on_cancel = task.cancel  # type: ignore[assignment]
        elif reply is not None:
            self.reply(reply)

    def _task_done(self, task: asyncio.Task[bytes]) -> None:
        if task.cancelled():
            assert self.done, "a handler was cancelled, but not by its client"
        elif (error := task.exception()) is not None:
            self.fail_with(error)
        else:
            self.reply(task.result())


class Refused(Exception):
    """The connection was refused, so the request was not applied."""


class Broken(Exception):
    """The connection broke, so the outcome of the call is unknown."""


def call(
    fabric: Fabric,
    loop: SimLoop,
    client: str,
    target: str,
    path: str,
    body: bytes,
    settle: Callable[[Any, str], None],
    token: str | None,
    timeout_seconds: float,
) -> Callable[[], None]:
    """Send a request and return a function that cancels it.

    `settle(bytes or exception, label of the process)` runs on the client's loop, possibly more than
    once. Without a token the client uses root's certificate; an empty token means no identity.
    """
    to_server, to_client = (client, target), (target, client)
    served: list[tuple[Process, ServerCall]] = []

    def refused() -> None:
        fabric.answer(to_client, loop, settle, Refused(), target)

    def serve(process: Process) -> None:
        if not process.is_serving:
            refused()
            return

        def answer(outcome: Any) -> None:
            process.open_calls.pop(server_call, None)
            fabric.answer(to_client, loop, settle, outcome, process.label)

        def broke() -> None:
            fabric.answer(to_client, loop, settle, Broken(), process.label)

        method = process.methods[path]
        server_call = ServerCall(method, answer, token)
        served.append((process, server_call))
        process.open_calls[server_call] = broke
        wheel = process.deadlines
        wheel.add(wheel.clock() + expiry_seconds(method, timeout_seconds), server_call)
        server_call.dispatch(process.loop, body)

    def cancel() -> None:
        for process, server_call in served:
            process.open_calls.pop(server_call, None)
            fabric.world.call_later(fabric.delay(to_server), process.loop, server_call.cancel)

    fabric.connect(to_server, serve, refused)
    return cancel


class Requests:
    """The requests of a stream, as `LocalStream` reads them."""

    def __init__(self) -> None:
        self._bodies: deque[bytes] = deque()
        self._wanted: asyncio.Future[None] | None = None

    def feed(self, body: bytes) -> None:
        self._bodies.append(body)
        if self._wanted is not None and not self._wanted.done():
            self._wanted.set_result(None)

    async def __anext__(self) -> bytes:
        while not self._bodies:
            self._wanted = asyncio.get_running_loop().create_future()
            await self._wanted
        return self._bodies.popleft()


class StreamPipe:
    """One stream between a client and a member process."""

    def __init__(
        self,
        fabric: Fabric,
        loop: SimLoop,
        client: str,
        target: str,
        path: str,
        on_body: Callable[[bytes], None],
        on_broken: Callable[[str], None],
        read_seconds: float = 0.0,
        on_end: Callable[[RequestError | None], None] | None = None,
    ) -> None:
        """Open a stream. `read_seconds` is how long the client takes to read each response.
        Without `on_end`, the server's end of the stream breaks it, and responses may be lost."""
        self._on_end = on_end
        self.is_broken = False
        self.label = target
        self._fabric = fabric
        self._loop = loop
        self._to_server: Link = client, target
        self._to_client: Link = target, client
        self._path = path
        self._on_body = on_body
        self._on_broken = on_broken
        self.read_seconds = read_seconds
        self._process: Process | None = None
        self._inner: LocalStream | None = None
        self._requests = Requests()
        self._last: dict[Link, float] = {}
        self._pass(self._to_server, fabric, self._open)

    # -- the client's side

    def send(self, body: bytes) -> None:
        self._pass(self._to_server, self._fabric, self._feed, body)

    def close(self) -> None:
        """Close the client's end."""
        if not self.is_broken:
            self.is_broken = True
            self._fabric.world.call_later(0.01, self._fabric, self._close_server)

    # -- between client and server

    def _pass(self, link: Link, owner: Any, callback: Callable[..., None], *args: Any) -> None:
        if self.is_broken:
            return
        fabric = self._fabric
        if link in fabric.cut:
            self._break("the link is cut")
            return
        when = max(self._last.get(link, 0.0), fabric.world.now + fabric.delay(link))
        self._last[link] = when
        fabric.world.call_at(when, owner, self._passed, link, callback, args)

    def _passed(self, link: Link, callback: Callable[..., None], args: tuple[Any, ...]) -> None:
        if self.is_broken:
            return
        if link in self._fabric.cut:
            self._break("the link was cut")
            return
        callback(*args)

    def _break(self, reason: str) -> None:
        if self.is_broken:
            return
        self.is_broken = True
        world = self._fabric.world
        world.call_later(BREAK_SECONDS, self._fabric, self._close_server)
        world.call_later(BREAK_SECONDS, self._loop, self._on_broken, reason)

    def _close_server(self) -> None:
        process, inner = self._process, self._inner
        if process is not None and inner is not None:
            process.open_calls.pop(self, None)
            process.loop.call_soon(inner.close)

    # -- the server's side

    def _open(self) -> None:
        process = self._fabric.processes.get(self._to_server[1])
        if process is None or not process.is_serving:
            self._break("refused")
            return
        self._process, self.label = process, process.label
        process.open_calls[self] = lambda: self._break("the member is gone")
        process.loop.call_soon(self._serve, process)

    def _serve(self, process: Process) -> None:
        method = process.methods[self._path]
        self._inner = LocalStream({}, OPERATOR, self._requests, method)  # type: ignore[arg-type]
        self._inner.start(self._run(method, self._inner))
        process.loop.create_task(self._pump(process, self._inner))

    async def _run(self, method: Any, inner: LocalStream) -> None:
        await method.handler(inner)

    def _feed(self, body: bytes) -> None:
        if self._process is not None:
            self._process.loop.call_soon(self._requests.feed, body)

    async def _pump(self, process: Process, inner: LocalStream) -> None:
        failure = None
        try:
            while (parts := await inner.take()) is not None:
                body = b"".join(parts)
                if self.read_seconds:
                    await asyncio.sleep(self.read_seconds)
                self._pass(self._to_client, self._loop, self._on_body, body)
        except RequestError as error:
            failure = error
        if self._on_end:
            self._pass(self._to_client, self._loop, self._on_end, failure)
        else:
            self._break(failure.message if failure else "the stream ended")


def range_stream(
    fabric: Fabric,
    loop: SimLoop,
    client: str,
    target: str,
    body: bytes,
    settle: Callable[[Any, str], None],
) -> Callable[[], None]:
    """Like `call` for a Range as root, but through RangeStream."""
    merged = rpc.RangeStreamResponse()

    def on_body(chunk: bytes) -> None:
        merged.MergeFromString(chunk)

    def on_broken(reason: str) -> None:
        settle(Broken(reason), target)

    def on_end(failure: RequestError | None) -> None:
        settle(failure or merged.range_response.SerializeToString(), pipe.label)
        pipe.close()

    path = "/etcdserverpb.KV/RangeStream"
    pipe = StreamPipe(fabric, loop, client, target, path, on_body, on_broken, on_end=on_end)
    pipe.send(body)
    return pipe.close
