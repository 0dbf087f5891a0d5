"""A streaming gRPC call, whose handler runs as one asyncio task.

The handler receives messages with `async for`. The client may be at most one flow-control window
ahead of what the handler has read.

Sending never blocks: output that the client can't accept yet is queued. To limit that queue's
memory, the handler must follow two rules:

- Stop sending while `writable` is false. To learn when to continue, await `drain` or set
  `on_writable`.
- Send a large message only if `admit` returns True."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from kvserver.transport.body_stream import PIECE_OVERHEAD_BYTES
from kvserver.transport.errors import FLOW_CONTROL_ERROR, INTERNAL, OK, RpcError
from kvserver.transport.grpc.framing import (
    PREFIX_BYTES,
    Compressed,
    MessageReader,
    held_size,
    message,
    message_head,
)
from kvserver.transport.http2 import hpack_encoder
from kvserver.transport.http2.grpc_call import GrpcCall
from kvserver.transport.memory_share import SMALL_BYTES
from kvserver.transport.turns import TASK_SECONDS

SECONDS_PER_BYTE: Final = 1e-7
"""The longest time that it takes to parse a byte of a message."""
COMPRESSION_RATIO_MAX: Final = 1000
HANDLED_COPIES: Final = 4
"""The memory that a handler needs for a message, as a multiple of the message's size. The handler
holds the encoded message, the parsed message and copies of its fields."""
JOIN_PARTS_BELOW_BYTES: Final = 1024
"""A response given as several byte strings is concatenated before sending if their average size is
below this."""
_MESSAGE_END: Final = 2
"""The position of a message's end in the tuples of `StreamingCall._uncopied`."""


class StreamingCall(GrpcCall):
    on_writable: Callable[[], None] | None = None
    """Callback for when the output queue has shrunk enough for the handler to send again."""
    _reader: MessageReader | None = None
    _waiter: asyncio.Future[None] | None = None
    _drained: asyncio.Future[None] | None = None
    _used_window_bytes = 0
    """Received bytes that haven't been given back to the client's flow-control window yet."""
    _held_bytes = 0
    """The size of the received messages that the handler hasn't read, complete or not."""
    _handled_bytes = 0
    """The size of the messages that the handler has read last, and probably still refers to."""
    _is_queue_full = False
    _enqueued_bytes = 0
    """The size of all output that has ever been queued."""
    _uncopied: tuple[tuple[int, int, int], ...] = ()
    """One tuple for each message that `send_parts` has recently queued. It holds the `id` of the
    message's longest part, the message's size, and the value of `_enqueued_bytes` at its end."""
    _turn_end = 0.0
    """The time after which the handler must pause for other connections before it reads on."""
    _messages: deque[bytes | Compressed]

    def start(self) -> None:
        self.is_streaming = True
        self._messages = deque()
        self.table.widen_window(self)
        self._turn_end = self.context.turns.clock() + TASK_SECONDS
        self._reader = MessageReader(self.method.request_bytes_max)
        self._run()

    # Receiving

    def __aiter__(self) -> StreamingCall:
        return self

    async def __anext__(self) -> bytes:
        clock = self.context.turns.clock
        if self._messages and clock() > self._turn_end:
            await self.next_turn(TASK_SECONDS)
        while not self._messages:
            if self.ended or self.done:
                raise StopAsyncIteration
            self._waiter = self.context.loop.create_future()
            await self._waiter
            self._turn_end = clock() + TASK_SECONDS
        received = self._messages[0]
        size = held_size(received)
        ratio = COMPRESSION_RATIO_MAX if isinstance(received, Compressed) else 1
        seconds = size * ratio * SECONDS_PER_BYTE
        # Pause before a large message, because many streams may receive one at the same moment.
        if seconds > TASK_SECONDS:
            await self.next_turn(seconds)
            if self.done:
                raise StopAsyncIteration
        self._messages.popleft()
        self._on_messages_read(1, size)
        body = self._decompress(received.data) if isinstance(received, Compressed) else received
        self._handled_bytes = len(body)
        self.context.memory.record_growth(HANDLED_COPIES * len(body))
        self.method.counters.received(1, len(body))
        return body

    async def next_turn(self, seconds: float) -> None:
        """Pause for other connections, before work that takes about `seconds`."""
        await self.table.handlers.next_turn(seconds)
        self._turn_end = self.context.turns.clock() + TASK_SECONDS

    def take_received(self, count_max: int) -> list[bytes]:
        """Return up to `count_max` short messages that have already arrived, without waiting."""
        messages = self._messages
        size = 0
        bodies: list[bytes] = []
        while messages and len(bodies) < count_max and size * SECONDS_PER_BYTE < TASK_SECONDS:
            body = messages[0]
            if isinstance(body, Compressed):
                break
            messages.popleft()
            bodies.append(body)
            size += len(body)
        if bodies:
            self.method.counters.received(len(bodies), size)
            self._on_messages_read(len(bodies), size)
            self._handled_bytes += size
        return bodies

    def _on_messages_read(self, count: int, size: int) -> None:
        """Let the client send more, after the handler has read `count` messages of `size` bytes."""
        self._held_bytes -= size
        credit = self._used_window_bytes
        if self._messages:
            credit = min(credit, size + count * PREFIX_BYTES)
        self._restore_window(credit)

    def data(self, payload: bytes, ended: bool) -> None:
        reader = self._reader
        if self.done or reader is None:
            self.table.consumed(self, len(payload))
            return
        try:
            before = reader.held_bytes
            messages = reader.feed(payload)
            if ended and reader.held_bytes:
                raise RpcError(INTERNAL, "unexpected EOF")
        except RpcError as error:
            self._cancel_with(error.code, error.message)
            return
        size = 0
        for received in messages:
            size += held_size(received)
        self.table.writer.stream_message_count += len(messages)
        self._messages.extend(messages)
        self._used_window_bytes += len(payload)
        if (
            self._used_window_bytes + self.unacknowledged_bytes
            > self.table.limits.stream_window_bytes
        ):
            self.table.reset(self, FLOW_CONTROL_ERROR)
            return
        if not self._messages:
            # The handler can't read an incomplete message, so let the client send the rest.
            self._restore_window(self._used_window_bytes)
        self._held_bytes += size + reader.held_bytes - before
        if messages or ended:
            self._wake()

    def request_bytes(self) -> int:
        """Estimate the memory of the unread messages, and of those that the handler read last."""
        return (
            self._held_bytes
            + len(self._messages) * PIECE_OVERHEAD_BYTES
            + HANDLED_COPIES * self._handled_bytes
        )

    def _restore_window(self, size: int) -> None:
        self._used_window_bytes -= size
        self.table.consumed(self, size)

    def _wake(self) -> None:
        waiter = self._waiter
        self._waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    # Sending

    @property
    def writable(self) -> bool:
        """Whether the output queue is short enough for the handler to send more."""
        return not self._is_queue_full

    @property
    def batch_bytes_max(self) -> int:
        """The recommended maximum size of the next message. It shrinks when memory is short."""
        return self.remote.streams.batch_bytes_max

    def admit(self, size: int) -> bool:
        """Whether the memory budget has room for a message of `size` bytes. If not, `on_writable`
        is called once there is room."""
        account = self.remote.streams
        if size <= SMALL_BYTES or self.done or account.fits(size):
            return True
        account.notify_room(self, size, self._notify_writable)
        return False

    def send(self, body: bytes) -> None:
        """Send one message, or queue it. Nothing happens once the stream has ended."""
        if self.done:
            return
        self.method.counters.sent(1, len(body))
        if not self.headers_sent:
            self.send_headers()
        framed = message(body)
        if not self.table.writer.emit_messages(self, framed, 1):
            self._queue_message([framed])

    def send_parts(self, parts: list[bytes]) -> None:
        """Send the concatenation of `parts` as one message, without copying long parts."""
        size = sum(map(len, parts))
        if size < JOIN_PARTS_BELOW_BYTES * len(parts):
            self.send(b"".join(parts))
        elif not self.done:
            self.method.counters.sent(1, size)
            self.send_headers()
            self._queue_message([message_head(size), *filter(None, parts)])
            end = self._enqueued_bytes
            sent = end - self.queued_bytes
            queued = [earlier for earlier in self._uncopied if earlier[_MESSAGE_END] > sent]
            longest_part = max(parts, key=len, default=b"")
            self._uncopied = (*queued, (id(longest_part), size, end))

    def uncopied_messages(self) -> list[tuple[int, int]]:
        """Return (content ID, unsent bytes) for each message that was queued without copying. Other
        streams may have queued the same content, which the memory budget must count only once."""
        sent = self._enqueued_bytes - self.queued_bytes
        return [(part, min(size, end - sent)) for part, size, end in self._uncopied if end > sent]

    def _queue_message(self, parts: list[bytes]) -> None:
        self._enqueued_bytes += sum(map(len, parts))
        self.table.writer.enqueue(self, parts)
        if self.queued_bytes >= self.table.high_water_bytes:
            self._is_queue_full = True

    def send_many(self, bodies: list[bytes]) -> None:
        if self.done:
            return
        if not self.headers_sent:
            self.send_headers()
        framed = b"".join([message(body) for body in bodies])
        if self.table.writer.emit_messages(self, framed, len(bodies)):
            self.method.counters.sent(len(bodies), sum(map(len, bodies)))
            return
        for body in bodies:
            self.send(body)

    def send_headers(self) -> None:
        """Send the response headers now. Otherwise they are sent with the first message."""
        if not self.headers_sent and not self.done:
            self.headers_sent = True
            self.table.writer.emit_headers(self.stream_id, hpack_encoder.GRPC_RESPONSE, False)

    async def drain(self) -> None:
        """Wait until the handler may send more, or the call has ended."""
        if not self._is_queue_full or self.done:
            return
        if self._drained is None:
            self._drained = self.context.loop.create_future()
        await asyncio.shield(self._drained)

    def take(self, size: int) -> list[bytes | memoryview]:
        parts = super().take(size)
        if self._is_queue_full and self.queued_bytes <= self.table.high_water_bytes // 4:
            self._is_queue_full = False
            self._wake_drain_waiters()
            if self.on_writable is not None and not self.done:
                self.context.loop.call_soon(self._notify_writable)
        return parts

    def _notify_writable(self) -> None:
        on_writable = self.on_writable
        if on_writable is not None:
            try:
                on_writable()
            except Exception as error:
                self._cancel_with(*self.context.status_of(error, self.method.path))

    def _wake_drain_waiters(self) -> None:
        drained = self._drained
        self._drained = None
        if drained is not None and not drained.done():
            drained.set_result(None)

    # Completion

    def _on_handler_returned(self, result: Any) -> None:
        self._mark_done(OK)
        if self.headers_sent:
            self.table.finish(self, hpack_encoder.GRPC_OK_TRAILERS)
        else:
            self.table.finish(self, hpack_encoder.GRPC_RESPONSE + hpack_encoder.GRPC_OK_TRAILERS)

    def _mark_done(self, code: int) -> None:
        super()._mark_done(code)
        self._held_bytes = 0
        self._messages.clear()
        self._reader = None
        self.on_writable = None
        self.remote.streams.release(self)
        self._wake()
        self._wake_drain_waiters()
