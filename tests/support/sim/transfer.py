"""Transfers of whole databases between members, with the real sender, receiver, HTTP client and
server on simulated connections (streams.py), threads and files.

Replaced are: the files read and written, by files of the simulated disk; the received LMDB backend,
by a `SimBackend`; and threads, by queues whose jobs take the disk's time.
"""

from __future__ import annotations

import asyncio
import functools
import random
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from kvserver.app.core import Core
from kvserver.errors import FatalError
from kvserver.http.peer_app import PeerApp
from kvserver.member.disk.storage import MemberStorage
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.peer import RaftHandler
from kvserver.rafthttp.server import RaftHttp, wants_body_stream
from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver
from kvserver.rafthttp.snapshot_sender import SnapshotSender
from kvserver.rafthttp.transfer import TransferLimits
from kvserver.transport import Server
from kvserver.transport.acceptor import Acceptor
from kvserver.transport.limits import TransportLimits
from tests.support.sim.disk import Latency
from tests.support.sim.loop import SimLoop
from tests.support.sim.world import Death, Violation
from tests.support.storage.sim_fs import Crash, SimFs

if TYPE_CHECKING:
    from tests.support.sim.machine import Process

LIMITS = TransferLimits(
    stall_seconds=3.0,
    response_seconds=5.0,
    log_hold_seconds=5.0,
    flush_records=20,
    progress_seconds=1.0,
)
"""Limits that fit a run of one minute with a small database."""
PORT_LIMITS = TransportLimits(stream_window_bytes=8192)
"""A small flow-control window, so that a request body has to wait for its reader."""


class Transfers:
    """The transfers that one process sends and receives."""

    def __init__(self, process: Process, directory: str) -> None:
        self._process = process
        self._directory = directory
        self._fs = process.machine.disk.fs
        latency = process.machine.latency
        self._reading = SimThread(process.loop, latency)
        self._writing = SimThread(process.loop, latency)

    def make_sender(
        self, client: HttpClient, identity: Identity, inbox: RaftHandler, storage: MemberStorage
    ) -> SnapshotSender:
        process, fs = self._process, self._fs
        return SnapshotSender(
            process.scheduler,
            client,
            identity,
            inbox,
            storage,
            self._directory,
            process.log,  # type: ignore[arg-type]
            process.machine.settings.transfer_limits,
            self._reading,
            fs,
        )

    def receive_databases(self, core: Core) -> None:
        process = self._process
        receiver = SnapshotReceiver(
            scheduler=process.scheduler,
            network=core.network,
            flusher=process.flush,
            fs=self._fs,
            open_backend=process.machine.disk.open_backend,
            directory=self._directory,
            index=core.storage.received_index,
            map_bytes=lambda size: size,
            log=process.log,  # type: ignore[arg-type]
            limits=process.machine.settings.transfer_limits,
            thread=self._writing,
        )
        self.http = RaftHttp(core.network, receiver, process.clock)

    def listen(self, app: PeerApp) -> None:
        """Open the peer port."""
        server = Server(
            (), app, PORT_LIMITS, self._log_line, wants_body_stream=wants_body_stream, kind="peer"
        )
        self._process.loop.accept = Acceptor(server.context)

    def _log_line(self, level: str, message: str, fields: dict[str, Any]) -> None:
        """Log a line. A failed request handler is a violation unless the disk has failed."""
        error = fields.get("exc")
        if error is not None and not isinstance(error, OSError | FatalError):
            process = self._process
            process.world.fail(f"{process.name}: {message}: {error!r}")

    def crash(self, rng: random.Random) -> None:
        for thread in (self._reading, self._writing):
            thread.crash(self._fs, rng)


class SimThread(Executor):
    """Replaces a single-threaded executor. Jobs run in order, and each takes the disk's latency."""

    def __init__(self, loop: SimLoop, latency: Latency) -> None:
        self._loop = loop
        self._latency = latency
        self._jobs: deque[tuple[Callable[[], Any], asyncio.Future[Any] | None]] = deque()
        self._is_busy = False
        self._is_running = False

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Add a job whose result is not needed."""
        self._put(functools.partial(fn, *args, **kwargs), None)

    def run(self, work: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Replaces `loop.run_in_executor`."""
        future: asyncio.Future[Any] = self._loop.create_future()
        self._put(functools.partial(work, *args), future)
        return future

    def _put(self, work: Callable[[], Any], future: asyncio.Future[Any] | None) -> None:
        self._jobs.append((work, future))
        if not self._is_busy:
            self._begin()

    def _begin(self) -> None:
        """Start the next job that was not cancelled."""
        while self._jobs and (future := self._jobs[0][1]) is not None and future.cancelled():
            self._jobs.popleft()
        self._is_busy = bool(self._jobs)
        if self._is_busy:
            self._loop.world.call_later(self._latency(), self._loop, self._finish)

    def _finish(self) -> None:
        work, future = self._jobs.popleft()
        self._is_running = True
        result = error = None
        try:
            result = work()
        except Violation:
            raise
        except Exception as caught:
            error = caught
        self._is_running = False
        if future is not None and not future.done():
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(result)
        self._begin()

    def crash(self, fs: SimFs, rng: random.Random) -> None:
        """Simulate a crash in the middle of the current job, after some of its system calls."""
        if self._is_busy and self._jobs and not self._is_running and rng.random() < 0.5:
            fs.crash_at = fs.calls + rng.randint(1, 4)
            with suppress(Crash, Death, Exception):
                self._jobs[0][0]()
