"""The simulated disk of one machine. In a crash, files lose unsynced writes and databases keep only
flushed data. The WAL and flush threads are queues whose jobs take simulated time."""

from __future__ import annotations

import os
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from greenlet import getcurrent, greenlet

from kvserver.errors import DamagedDatabase, FatalError
from kvserver.storage.backend.api import NO_PAUSE, Job, Pair
from kvserver.storage.snap.snapshotter import snapshot_db_name
from tests.support.sim.loop import SimLoop
from tests.support.sim.world import Death, Violation
from tests.support.storage.memory_backend import Contents, MemoryBackend
from tests.support.storage.sim_fs import Directory, SimFs

Latency = Callable[[], float]
NUMBER_BYTES = 8
DAMAGED_NUMBER = b"\xff" * NUMBER_BYTES
"""The content of a database file that fails its checks."""


class Disk:
    """The files and databases of one machine. They outlive the processes that use them."""

    def __init__(self, root: str, *, may_be_damaged: bool = False) -> None:
        self.root = root
        self.fs = SimFs()
        self._records = None if may_be_damaged else SimFs()
        self._databases: dict[int, Contents] = {}
        """The durable contents of each database, by a number that its file stores instead of LMDB
        data. A commit is atomic, but the file's name may be lost like any other."""
        path = ""
        for part in root.strip("/").split("/"):
            path += f"/{part}"
            self.fs.make_dir(path)
        if self._records is not None:
            self._records.directories[f"{root}/data/member"] = Directory()

    @property
    def records_fs(self) -> SimFs:
        """The file system of the files that only a repair needs. Without damage it is a separate
        one, so that their writes don't shift the crash points that tests select by seed."""
        return self._records or self.fs

    def crash(self, rng: random.Random) -> None:
        """Lose unsynced data in a power failure, or nothing if only the process dies."""
        seed = "all" if rng.random() < 0.3 else rng.getrandbits(32)
        self.fs = self.fs.crash(seed)
        self._records = self._records and self._records.crash(seed)

    def flip_bit(self, rng: random.Random) -> str:
        """Flip one bit of a log segment or snapshot file; returns the file's name."""
        files = [
            (f"{path}/{name}", inode)
            for path, directory in sorted(self.fs.directories.items())
            for name, inode in sorted(directory.live.items())
            if name.endswith((".wal", ".snap")) and inode.live
        ]
        path, inode = rng.choice(files)
        # Zeros of the unused part of a segment are not checked by any reader.
        used = len(bytes(inode.live).rstrip(b"\0")) or 1
        offset = rng.randrange(used)
        inode.live[offset] ^= 1 << rng.randrange(8)
        inode.disk[offset] = inode.live[offset]
        return f"{path} at {offset} of {used}"

    def open_backend(self, path: str, map_bytes: int) -> SimBackend:
        """Open or create a backend; a file without a finished first commit counts as new."""
        try:
            if not self.fs.exists(path):
                self._create(path, self.fs.create(path))
            elif not self._number_in(path):
                self._create(path, self.fs.open(path))
        except OSError as error:
            raise FatalError(f"cannot open the backend {path}: {error}") from error
        return SimBackend(self, path)

    def _create(self, path: str, handle: int) -> None:
        number = len(self._databases) + 1
        self.fs.write(handle, number.to_bytes(NUMBER_BYTES), 0, sync=True)
        self.fs.close(handle)
        self.fs.sync_dir(os.path.dirname(path))
        self._databases[number] = MemoryBackend().durable

    def _number_in(self, path: str) -> int:
        return int.from_bytes(self.fs.read_file(path))

    def received_position(self, index: int) -> tuple[int, int] | None:
        """Return the index and term of a received database as they would survive the worst possible
        crash, or None if the file would be lost."""
        name = snapshot_db_name(index)
        for directory in self.fs.directories.values():
            inode = directory.disk.get(name)
            if inode is not None and directory.live.get(name) is inode:
                position = MemoryBackend(
                    self._databases[int.from_bytes(inode.disk)]
                ).applied_position
                return position.consistent_index, position.term
        return None

    def read_table(self, path: str, table: str) -> Iterator[Pair | None]:
        """Replaces `scan_table`. Nothing of a damaged database can be read."""
        try:
            yield from sorted(self.contents_of(path)[table].items())
        except (DamagedDatabase, FileNotFoundError, KeyError):
            yield None

    def contents_of(self, path: str) -> Contents:
        if self.fs.read_file(path) == DAMAGED_NUMBER:
            raise DamagedDatabase(f"{path} is damaged")
        return self._databases[self._number_in(path)]


class SimBackend(MemoryBackend):
    """An in-memory backend whose flushed data survives a crash and a rename of its file."""

    removed_temporaries = ()

    def __init__(self, disk: Disk, path: str) -> None:
        super().__init__(disk.contents_of(path))
        self._disk = disk
        self._path = path

    def adopt(self, path: str) -> Job:
        fs = self._disk.fs
        if not fs.exists(path):
            raise DamagedDatabase(f"the received database {path} is gone")
        contents = self._disk.contents_of(path)
        try:
            fs.rename(path, self._path)
            fs.sync_dir(os.path.dirname(path))
        except OSError as error:
            raise FatalError(f"cannot replace the backend with {path}: {error}") from error
        MemoryBackend.__init__(self, contents)
        return _Nothing()

    def close(self) -> None:
        if self._job is not None and not getattr(self._job, "has_run", False):
            raise Violation(f"{self._path} is closed while the flush thread uses it")
        super().close()


class _Nothing:
    def run(self, pause: Any) -> None:
        """Do nothing: no data is left to delete."""


class SimAppendThread:
    """Replaces the WAL's WorkerThread: same interface and order, simulated time.

    A job starts as soon as the thread is free, and takes time only in its syncs. It runs in a
    greenlet, which is suspended during each sync. A crash at that moment can lose any part of the
    changes that the sync would have made durable."""

    def __init__(
        self,
        loop: SimLoop,
        fs: SimFs,
        on_fatal: Callable[[BaseException], None],
        latency: Latency,
    ) -> None:
        self._loop = loop
        self._fs = fs
        self._on_fatal = on_fatal
        self._latency = latency
        self._jobs: deque[tuple[Callable[[], None], Callable[[float], None]]] = deque()
        """The unfinished jobs. The first is running, or has failed."""
        self._running = greenlet()
        self._started_at = 0.0

    def submit(self, job: Callable[[], None], done: Callable[[float], None]) -> None:
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._loop.call_soon(self._begin)

    def _begin(self) -> None:
        job, _ = self._jobs[0]
        self._running = greenlet(job)
        self._started_at = self._loop.world.now
        self._run_until_sync()

    def _run_until_sync(self) -> None:
        self._fs.wait_for_sync = getcurrent().switch
        try:
            self._running.switch()
        except Exception as error:
            self._loop.call_soon(self._on_fatal, error)
            return
        finally:
            self._fs.wait_for_sync = None
        if not self._running.dead:
            self._loop.world.call_later(self._latency(), self._loop, self._run_until_sync)
            return
        _, done = self._jobs.popleft()
        self._loop.call_soon(done, self._loop.world.now - self._started_at)
        if self._jobs:
            self._loop.call_soon(self._begin)

    def kill(self) -> None:
        """End a job that waits for a sync. The garbage collector can't free such a greenlet."""
        is_unfinished = bool(self._running)
        if is_unfinished and self._running is not getcurrent():
            self._running.throw()


class SimFlushThread:
    """Replaces FlushThread. A job is a transaction: it takes effect completely or not at all."""

    def __init__(
        self, loop: SimLoop, on_fatal: Callable[[BaseException], None], latency: Latency
    ) -> None:
        self.loop_pause = NO_PAUSE
        self._loop = loop
        self._on_fatal = on_fatal
        self._latency = latency
        self._jobs: deque[tuple[Job, Callable[[Job], None]]] = deque()
        self._is_busy = False
        self._is_running = False

    @property
    def is_busy(self) -> bool:
        return self._is_busy

    def start(self) -> None:
        """Do nothing: there is no thread."""

    def submit(self, job: Job, done: Callable[[Job], None]) -> None:
        self._jobs.append((job, done))
        if not self._is_busy:
            self._begin()

    def _begin(self) -> None:
        self._is_busy = True
        self._loop.world.call_later(self._latency(), self._loop, self._finish)

    def _finish(self) -> None:
        job, done = self._jobs.popleft()
        self._is_running = True
        try:
            job.run(NO_PAUSE)
        except Exception as error:
            self._loop.call_soon(self._on_fatal, error)
            return
        self._is_running = False
        self._loop.call_soon(done, job)
        self._is_busy = False
        if self._jobs:
            self._begin()

    def crash(self, rng: random.Random) -> None:
        """Decide whether the current job was committed before the crash."""
        if self._is_busy and self._jobs and not self._is_running and rng.random() < 0.5:
            with suppress(Death):  # it may reach a failpoint again
                self._jobs[0][0].run(NO_PAUSE)
