"""The interfaces through which `MemberStorage` uses a member's files and disk threads.

`Log` and `LogThread` are protocols so that the test simulator can replace them. With concrete
classes, the type checks that mypyc adds would reject the simulator's fakes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from kvserver.member.disk.flush_thread import FlushThread
from kvserver.raft.types import ConfState, Entry, HardState
from kvserver.storage.author_log import AuthorLog
from kvserver.storage.backend.api import FileBackend
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.wal.encoder import AppendBatch


class Log(Protocol):
    """The write-ahead log (`storage.wal.Wal`)."""

    def encode(
        self, hard_state: HardState | None, entries: Sequence[Entry], must_sync: bool
    ) -> AppendBatch: ...

    def encode_snapshot(
        self, index: int, term: int, conf_state: ConfState | None
    ) -> AppendBatch: ...

    def write(self, batch: AppendBatch) -> None: ...

    def write_joined(self, batches: Sequence[AppendBatch]) -> None: ...

    def release_to(self, index: int) -> int: ...

    def purge(self, keep: int) -> list[str]: ...


class LogThread(Protocol):
    """The interface of the thread that writes and syncs the WAL (see `WorkerThread`)."""

    def submit(self, job: Callable[[], object], done: Callable[[float], None]) -> None: ...


class Disk(NamedTuple):
    """The files and threads that `MemberStorage` writes with."""

    backend: FileBackend
    wal: Log
    snapshotter: Snapshotter
    wal_thread: LogThread
    flush_thread: FlushThread
    authors: AuthorLog | None
