"""Long-lived streams of the load generator: watchers of one key, and lease keep-alives.

Watch events are counted without parsing. Every value contains a marker, and counting the marker in
received data takes one C call per chunk, so the generator doesn't limit the result.
"""

from __future__ import annotations

import select
import struct
import time

from hpack import Encoder

from bench import requests
from bench.connection import Address, Connection, ReplyFailed
from bench.frames import (
    ACK,
    DATA,
    END_HEADERS,
    FRAME,
    HEADERS,
    MESSAGE,
    SETTINGS,
    WINDOW_DEFAULT,
    WINDOW_UPDATE,
    frame,
    headers_of,
    initial_window,
)
from bench.load import STALL_SECONDS_MAX, ConnectionGroup, Result
from kvserver.proto import rpc_pb2 as rpc

WATCH = "/etcdserverpb.Watch/Watch"
KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
KEY = b"/bench/watched"
MARKER = b"<#@keydeck@#>"
WINDOW_OF_PUTS = 4
"""The number of outstanding puts while events are counted. It limits how many the server can
batch."""


def message(body: bytes) -> bytes:
    return MESSAGE.pack(0, len(body)) + body


class _WatchConnection:
    """One connection with many watch streams that only counts events."""

    __slots__ = ("connection", "received", "tail", "unrenewed")

    def __init__(self, address: Address, streams: int, watchers_per_stream: int) -> None:
        self.connection = Connection(*address[:3])
        self.tail = b""
        self.unrenewed = 0
        self.received = 0
        encoder = Encoder()
        create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=KEY))
        ask = message(create.SerializeToString()) * watchers_per_stream
        for number in range(streams):
            block = encoder.encode(headers_of(WATCH, f"{address[0]}:{address[1]}", address.token))
            stream_id = 2 * number + 1
            self.connection.send_raw(
                frame(HEADERS, END_HEADERS, stream_id, block) + frame(DATA, 0, stream_id, ask)
            )

    def count(self, marker: bytes) -> int:
        """Read once; returns the number of completed markers."""
        data = self.connection.read()
        self.unrenewed += len(data)
        if self.unrenewed > 1 << 29:
            opened = struct.pack(">I", self.unrenewed)
            self.connection.send_raw(frame(WINDOW_UPDATE, 0, 0, opened))
            self.unrenewed = 0
        data = self.tail + data
        # Shorter than the marker, so that no marker is counted twice.
        self.tail = data[-(len(marker) - 1) :]
        found = data.count(marker)
        self.received += found
        return found


def _wait_created(watching: list[_WatchConnection], streams: int, watchers_per_stream: int) -> None:
    """Wait until each stream has received a `created` response for all of its watchers."""
    created = b"\x18\x01"
    for watch in watching:
        data = b""
        watch.connection.socket.settimeout(30)
        # A created response ends with the field `created: true`. Headers may contain the same
        # bytes, but too rarely to matter; events are counted exactly afterwards.
        while data.count(created) < streams * watchers_per_stream:
            data += watch.connection.read()


def fan_out(
    address: Address, *, puts: int, connections: int, streams: int, watchers_per_stream: int
) -> Result:
    """Put the watched key `puts` times, and measure the time until every watcher has the last
    event."""
    watchers = connections * streams * watchers_per_stream
    watching = [_WatchConnection(address, streams, watchers_per_stream) for _ in range(connections)]
    try:
        _wait_created(watching, streams, watchers_per_stream)
        value = MARKER + requests.VALUE[len(MARKER) :]
        body = rpc.PutRequest(key=KEY, value=value).SerializeToString()
        with ConnectionGroup(address, requests.PUT, 1) as group:
            group.prepare([body] * puts)
            return _deliver(watching, group.connections[0], puts, watchers)
    finally:
        for watch in watching:
            watch.connection.close()


def _deliver(
    watching: list[_WatchConnection], putter: Connection, puts: int, watchers: int
) -> Result:
    poll = select.epoll()
    by_descriptor = {watch.connection.socket.fileno(): watch for watch in watching}
    for connection in (putter, *(watch.connection for watch in watching)):
        connection.socket.setblocking(False)
        poll.register(connection.socket, select.EPOLLIN)
    cpu, started = time.process_time(), time.perf_counter()
    putter.send_calls(WINDOW_OF_PUTS)
    acknowledged, missing = 0, puts * watchers
    while missing > 0 or acknowledged < puts:
        ready = poll.poll(STALL_SECONDS_MAX)
        if not ready:
            raise ReplyFailed(f"{missing} deliveries missing after {STALL_SECONDS_MAX} s")
        for descriptor, _ in ready:
            watch = by_descriptor.get(descriptor)
            if watch is not None:
                missing -= watch.count(MARKER)
            else:
                acknowledged += putter.receive()
        # The slowest watcher limits the puts, so that the result is a sustained rate.
        behind = acknowledged - (puts * watchers - missing) // watchers
        room = WINDOW_OF_PUTS - putter.outstanding - behind
        if room > 0:
            putter.send_calls(room)
    seconds = time.perf_counter() - started
    poll.close()
    if missing:
        raise ReplyFailed(f"{-missing} deliveries too many")
    return Result(puts * watchers, seconds, (time.process_time() - cpu) / seconds)


class _KeepAliveStream:
    """One keep-alive stream: requests are sent in bursts, responses counted by message."""

    __slots__ = (
        "bodies",
        "connection",
        "initial_window",
        "outstanding",
        "partial",
        "rest",
        "sent",
        "stream_window",
    )

    def __init__(self, address: Address, bodies: list[bytes]) -> None:
        self.connection = Connection(*address[:3])
        self.bodies = bodies
        self.sent = self.outstanding = 0
        self.rest = self.partial = b""
        self.initial_window = self.stream_window = WINDOW_DEFAULT
        block = Encoder().encode(
            headers_of(KEEP_ALIVE, f"{address[0]}:{address[1]}", address.token)
        )
        self.connection.send_raw(frame(HEADERS, END_HEADERS, 1, block))

    def send(self, window: int) -> None:
        """Send keep-alives until `window` of them are outstanding."""
        count = min(window - self.outstanding, len(self.bodies) - self.sent)
        burst = b"".join(self.bodies[self.sent : self.sent + max(count, 0)])
        if not burst or len(burst) > min(self.stream_window, self.connection.window):
            return
        self.stream_window -= len(burst)
        self.connection.window -= len(burst)
        self.sent += count
        self.outstanding += count
        self.connection.send_raw(frame(DATA, 0, 1, burst))

    def receive(self) -> int:
        data = self.rest + self.connection.read()
        position, done = 0, 0
        while len(data) - position >= 9:
            high, low, kind, flags, stream_id = FRAME.unpack_from(data, position)
            end = position + 9 + (high << 8 | low)
            if end > len(data):
                break
            payload = data[position + 9 : end]
            if kind == DATA:
                done += self._messages(payload)
            elif kind == WINDOW_UPDATE and stream_id == 1:
                self.stream_window += int.from_bytes(payload, "big")
            elif kind == SETTINGS and not flags & ACK:
                before, self.initial_window = (
                    self.initial_window,
                    initial_window(payload, self.initial_window),
                )
                self.stream_window += self.initial_window - before
                self.connection._control(kind, flags, stream_id, payload)
            elif kind == HEADERS and flags & 1:
                raise ReplyFailed("the server ended the keep-alive stream")
            elif kind != HEADERS:
                self.connection._control(kind, flags, stream_id, payload)
            position = end
        self.rest = data[position:]
        self.outstanding -= done
        return done

    def _messages(self, payload: bytes) -> int:
        data = self.partial + payload
        position, done = 0, 0
        while len(data) - position >= 5:
            size = int.from_bytes(data[position + 1 : position + 5], "big")
            end = position + 5 + size
            if end > len(data):
                break
            # Field 3 is the TTL; the response for an expired lease lacks it (spec/lease.md K3).
            if data[end - 3 : end] != b"\x18\xd8\x04":
                raise ReplyFailed("a keep-alive response lacks the TTL of 600 s")
            position = end
            done += 1
        self.partial = data[position:]
        return done


def keep_alive(
    address: Address, leases: list[int], count: int, *, connections: int, window: int
) -> Result:
    """Send `count` keep-alives over all streams; each stream renews its own leases in turn."""
    share = count // connections
    pulses = []
    for number in range(connections):
        bodies_by_stream = [
            message(rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString())
            for lease in leases[number::connections]
        ]
        pulses.append(
            _KeepAliveStream(
                address, (bodies_by_stream * (share // len(bodies_by_stream) + 1))[:share]
            )
        )
    poll = select.epoll()
    by_descriptor = {pulse.connection.socket.fileno(): pulse for pulse in pulses}
    for pulse in pulses:
        pulse.connection.socket.setblocking(False)
        poll.register(pulse.connection.socket, select.EPOLLIN)
    cpu, started = time.process_time(), time.perf_counter()
    remaining = share * connections
    for pulse in pulses:
        pulse.send(window)
    while remaining:
        ready = poll.poll(STALL_SECONDS_MAX)
        if not ready:
            raise ReplyFailed(f"{remaining} keep-alives unanswered")
        for descriptor, _ in ready:
            pulse = by_descriptor[descriptor]
            remaining -= pulse.receive()
            pulse.send(window)
    seconds = time.perf_counter() - started
    poll.close()
    for pulse in pulses:
        pulse.connection.close()
    return Result(share * connections, seconds, (time.process_time() - cpu) / seconds)
