"""Processes that encrypt the connections of clients.

The event loop uses one processor, and encryption takes a good part of it. On machines with more
processors each new connection is handed to a process that only does TLS (`tls/process.py`); the
event loop gets a socket with the decrypted bytes. Certificates, revocations and names are still
checked here. While no such process is ready, the member encrypts by itself.

Messages to and from a process are JSON in one packet, with a descriptor beside it.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from base64 import b64decode
from collections import deque
from collections.abc import Callable
from typing import Any

from kvserver.platform.processes import wait_or_kill
from kvserver.tls.settings import TlsSettings, Warn
from kvserver.transport import TlsRefused

PACKET_BYTES_MAX = 1 << 18
ANSWER_SECONDS = 5.0
"""On top of the time for a handshake."""
STOP_SECONDS_MAX = 10.0
RESTART_SECONDS = 1.0


class Session:
    """The result of a handshake in another process, in the words of `ssl.SSLObject`."""

    def __init__(self, told: dict[str, Any]) -> None:
        self._certificate = told["certificate"]
        self._chain = [b64decode(one) for one in told["chain"]]
        self._protocol: str | None = told["protocol"]

    def getpeercert(self) -> Any:
        return self._certificate

    def get_unverified_chain(self) -> list[bytes]:
        return self._chain

    def selected_alpn_protocol(self) -> str | None:
        return self._protocol


class _Process:
    """One process. It ends when its control socket is closed, after its connections."""

    def __init__(
        self, settings: TlsSettings, info: Warn, warn: Warn, on_end: Callable[[], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._info = info
        self._warn = warn
        self._on_end = on_end
        self._control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._control.setblocking(False)
        self._waiting: dict[int, asyncio.Future[tuple[int, Session]]] = {}
        self._last_id = 0
        self.is_ready = False
        self._is_closed = False
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "kvserver.tls.process", str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
            )
        self._control.send(json.dumps(settings._asdict()).encode())
        self._loop.add_reader(self._control, self._read)

    def begin(
        self, descriptor: int, hello: bytes, seconds_max: float
    ) -> asyncio.Future[tuple[int, Session]]:
        """Raises OSError."""
        self._last_id += 1
        told = json.dumps({"id": self._last_id, "seconds": seconds_max}).encode()
        socket.send_fds(self._control, [told + b"\n" + hello], [descriptor])
        future: asyncio.Future[tuple[int, Session]] = self._loop.create_future()
        self._waiting[self._last_id] = future
        return future

    def _read(self) -> None:
        try:
            data, descriptors, _, _ = socket.recv_fds(self._control, PACKET_BYTES_MAX, 1)
        except ConnectionResetError:  # it has left a request unread
            data = b""
        if not data:
            self.close()
            self._on_end()
            return
        told = json.loads(data)
        if "ready" in told:
            self.is_ready = True
            self._info("a process encrypts connections of clients", pid=self._process.pid)
            return
        if "warning" in told:
            self._warn(told["warning"], **told["fields"])
            return
        future = self._waiting.pop(told["id"])
        if future.done():  # the caller no longer waits
            for descriptor in descriptors:
                os.close(descriptor)
        elif "error" in told:
            future.set_exception(TlsRefused(told["error"]))
        else:
            future.set_result((descriptors[0], Session(told)))

    def close(self) -> None:
        self.is_ready = False
        if not self._is_closed:
            self._is_closed = True
            self._loop.remove_reader(self._control)
            self._control.close()
            waiting, self._waiting = self._waiting, {}
            for future in waiting.values():
                if not future.done():
                    future.set_exception(TlsRefused("the TLS process has ended"))

    def wait(self) -> None:
        wait_or_kill(self._process, STOP_SECONDS_MAX)


class Processes:
    """`transport.TlsProcesses`. Owner: the event loop."""

    def __init__(self, settings: TlsSettings, count: int, info: Warn, warn: Warn) -> None:
        self._settings = settings
        self._count = count
        self._info = info
        self._warn = warn
        self._processes: deque[_Process] = deque()
        self._is_stopped = False

    def start(self) -> None:
        for _ in range(self._count):
            self._start_one()

    def _start_one(self) -> None:
        if self._is_stopped:
            return

        def ended() -> None:
            self._processes.remove(process)
            process.wait()
            self._warn("a process for TLS has ended")
            asyncio.get_running_loop().call_later(RESTART_SECONDS, self._start_one)

        process = _Process(self._settings, self._info, self._warn, ended)
        self._processes.append(process)

    @property
    def is_ready(self) -> bool:
        return any(process.is_ready for process in self._processes)

    async def secure(
        self, descriptor: int, hello: bytes, seconds_max: float
    ) -> tuple[int, Session]:
        """See `transport.TlsProcesses`. Closes `descriptor`."""
        try:
            self._processes.rotate()
            process = next(process for process in self._processes if process.is_ready)
            answer = process.begin(descriptor, hello, seconds_max)
        finally:
            os.close(descriptor)
        async with asyncio.timeout(seconds_max + ANSWER_SECONDS):
            return await answer

    def stop(self) -> None:
        """Returns when all written data has been sent."""
        self._is_stopped = True
        for process in self._processes:
            process.close()
        for process in self._processes:
            process.wait()
