"""A TCP proxy between members that simulates network failures per pair and direction.

Members advertise the proxy's ports and listen on their own. The proxy finds out which member opened
a connection from the kernel: the socket at the other end belongs to one of the members' processes
(`/proc`). It therefore doesn't depend on the protocol and works with TLS.

A *path* is all data from one member to another, whichever of them opened the connection. A cut path
holds back everything, including closed connections, as a network that drops packets does. After
healing the data is delivered; sockets' buffers limit its amount.

Owner: the proxy's own thread with an event loop. Its methods can be called from any thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import permutations
from typing import Any, TypeVar

from tests.support.members.socket_owner import socket_owner

T = TypeVar("T")
CHUNK_BYTES = 65536
PIECES_MAX = 64
"""The maximum number of chunks in transit in one direction of a connection."""
ANSWER_SECONDS_MAX = 30.0
Direction = tuple[str, str]


@dataclass(slots=True)
class _Path:
    """The state of the path from one member to another. Owner: the proxy's loop."""

    is_open: asyncio.Event
    delay_seconds: float = 0.0


@dataclass(eq=False, slots=True)
class _Link:
    """One connection, from the member that opened it to the member that listens."""

    dialler: str
    listener: str
    writers: tuple[asyncio.StreamWriter, asyncio.StreamWriter] = field(repr=False)

    def abort(self) -> None:
        for writer in self.writers:
            writer.transport.abort()


class PeerProxy:
    """Forwards connections between members, and can cut, delay or reset them. `pids` returns the
    current process IDs of the members by name."""

    def __init__(self, pids: Callable[[], Mapping[str, int]]) -> None:
        self._pids = pids
        self._paths: dict[Direction, _Path] = {}
        self._links: set[_Link] = set()
        self._listeners: dict[str, socket.socket] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="peer-proxy")
        self._thread.start()

    def open(self, name: str, port: int, target_port: int) -> None:
        """Listen on `port` for connections to the member `name`, which listens on `target_port`."""

        # Not asyncio.start_server: closing it leaks the connections that it is just accepting.
        def accept(listener: socket.socket) -> None:
            try:
                connection, _ = listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            task = asyncio.create_task(self._serve(name, target_port, connection))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            task.add_done_callback(lambda _: connection.close())

        async def start() -> None:
            await self._stop_listening(name)
            listener = self._listeners[name] = socket.create_server(("127.0.0.1", port))
            listener.setblocking(False)
            self._loop.add_reader(listener, accept, listener)

        self._run(start())

    def forget(self, name: str) -> None:
        """Stop listening for this member."""
        self._run(self._stop_listening(name))

    def cut(self, paths: Iterable[Direction]) -> None:
        wanted = list(paths)

        async def change() -> None:
            for path in wanted:
                self._path_state(path).is_open.clear()

        self._run(change())

    def slow(self, paths: Iterable[Direction], seconds: float) -> None:
        """Add a latency of `seconds` to these paths. Chunks are delayed independently, so
        throughput is not reduced. Opening a connection takes one round trip."""
        wanted = list(paths)

        async def change() -> None:
            for path in wanted:
                self._path_state(path).delay_seconds = seconds

        self._run(change())

    def reset(self, names: Iterable[str]) -> None:
        """Reset all connections from and to these members; both ends notice at once."""
        wanted = set(names)

        async def change() -> None:
            for link in list(self._links):
                if wanted & {link.dialler, link.listener}:
                    link.abort()

        self._run(change())

    def heal(self) -> None:
        """Remove all cuts and delays."""

        async def change() -> None:
            for way in self._paths.values():
                way.delay_seconds = 0.0
                way.is_open.set()

        self._run(change())

    def links(self) -> list[Direction]:
        """Return the source and target member of every open connection."""

        async def list_links() -> list[Direction]:
            return [(link.dialler, link.listener) for link in self._links]

        return self._run(list_links())

    def close(self) -> None:
        async def end() -> None:
            for name in list(self._listeners):
                await self._stop_listening(name)
            for task in list(self._tasks):
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

        self._run(end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(ANSWER_SECONDS_MAX)
        self._loop.close()

    def _run(self, what: Coroutine[Any, Any, T]) -> T:
        future = asyncio.run_coroutine_threadsafe(what, self._loop)
        return future.result(ANSWER_SECONDS_MAX)

    def _path_state(self, path: Direction) -> _Path:
        way = self._paths.get(path)
        if way is None:
            way = self._paths[path] = _Path(asyncio.Event())
            way.is_open.set()
        return way

    def _is_fully_connected(self) -> bool:
        return all(way.is_open.is_set() for way in self._paths.values())

    async def _stop_listening(self, name: str) -> None:
        listener = self._listeners.pop(name, None)
        if listener is not None:
            self._loop.remove_reader(listener)
            listener.close()
        for link in list(self._links):
            if name in (link.dialler, link.listener):
                link.abort()

    async def _serve(self, name: str, port: int, connection: socket.socket) -> None:
        # asyncio sets this only on sockets that were created with an explicit protocol.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        reader, writer = await asyncio.open_connection(sock=connection)
        answers, requests = None, None
        try:
            with contextlib.suppress(OSError):
                answers, requests = await asyncio.open_connection("127.0.0.1", port)
            await self._connect(name, (reader, writer), (answers, requests))
        finally:
            for stream in (writer, requests):
                if stream is not None:
                    stream.transport.abort()

    async def _connect(
        self,
        name: str,
        client: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        target: tuple[asyncio.StreamReader | None, asyncio.StreamWriter | None],
    ) -> None:
        """Copy data in both directions until one of them ends."""
        (reader, writer), (answers, requests) = client, target
        if requests is None and self._is_fully_connected():
            return  # the target isn't running
        local_port = writer.get_extra_info("sockname")[1]
        dialler = socket_owner(writer.get_extra_info("peername")[1], local_port, self._pids())
        # The connection is closed already, or its process isn't a member.
        if dialler is None or answers is None or requests is None:
            if dialler is not None:
                await self._path_state((name, dialler)).is_open.wait()
            return
        handshake = self._path_state((dialler, name)), self._path_state((name, dialler))
        await asyncio.sleep(sum(way.delay_seconds for way in handshake))
        link = _Link(dialler, name, (writer, requests))
        self._links.add(link)
        try:
            async with asyncio.TaskGroup() as both:
                both.create_task(self._pump(reader, requests, (dialler, name)))
                both.create_task(self._pump(answers, writer, (name, dialler)))
        except* OSError:
            pass
        finally:
            self._links.discard(link)

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, path: Direction
    ) -> None:
        """Copy data. Raises ConnectionResetError if either end is reset, to end both directions."""
        way = self._path_state(path)
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(PIECES_MAX)

        async def receive() -> None:
            piece = b"-"
            while piece:
                try:
                    piece = await reader.read(CHUNK_BYTES)
                except OSError:
                    piece = b""
                await under_way.put((self._loop.time() + way.delay_seconds, piece))

        async def deliver() -> None:
            while True:
                due, piece = await under_way.get()
                await asyncio.sleep(due - self._loop.time())
                await way.is_open.wait()
                if not piece:
                    raise ConnectionResetError
                writer.write(piece)
                await writer.drain()

        async with asyncio.TaskGroup() as both:
            both.create_task(receive())
            both.create_task(deliver())


def between(senders: Iterable[str], receivers: Iterable[str]) -> list[Direction]:
    """Return all paths from a member of the first group to a member of the second."""
    return [(a, b) for a in senders for b in receivers if a != b]


def apart(*groups: Iterable[str]) -> list[Direction]:
    """All paths between members of different groups."""
    sides = [list(group) for group in groups]
    return [path for one, other in permutations(sides, 2) for path in between(one, other)]
