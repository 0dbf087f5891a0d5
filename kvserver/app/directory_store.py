"""Gives a new data directory its ID, and stores what the member learns about the directories of its
cluster (rafthttp/admission)."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from kvserver.app.bootstrap import Recovered
from kvserver.app.recovery.restored_data import restored_digest
from kvserver.errors import FatalError
from kvserver.member.disk.interfaces import LogThread
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.rafthttp.admission.facts import new_directory_id
from kvserver.storage.bbolt.restore import FIRST_TERM
from kvserver.storage.directory_file import DirectoryRecord, read_directories, write_directories
from kvserver.storage.filesystem import FileSystem


@dataclass(frozen=True, slots=True)
class DirectoryStore:
    """The `DirectoryRecord` in the locked `directory`."""

    fs: FileSystem
    directory: str
    clock: Clock
    log: Logger

    def load(self, recovered: Recovered) -> DirectoryRecord:
        """Return the stored record. A directory without an ID gets one only if it has never seen an
        election, which means that it is new or restored. Blocks, and raises `OSError`."""
        member_id = recovered.member_id
        record = DirectoryRecord({})
        if not recovered.was_empty:
            record = read_directories(self.fs, self.directory)
        log = recovered.raft_storage
        if member_id not in record.ids and log.hard_state.term <= FIRST_TERM:
            # A joining member learns the digest from the others.
            digest = restored_digest(log, recovered.backend) if log.last_index else None
            ids = {member_id: new_directory_id(self.clock.wall())}
            record = record._replace(ids=ids, digest=digest)
            write_directories(self.fs, self.directory, record)
        return record

    def refuse_superseded(self, member_id: int) -> None:
        """Raise `FatalError` if a forced start would continue from a directory that is known to be
        outdated. Blocks."""
        if read_directories(self.fs, self.directory).is_superseded(member_id):
            raise FatalError(
                "--force-new-cluster is refused, because this member has run with a later data "
                "directory, so this one may lack acknowledged writes. Nothing was changed. Start "
                "the members with their latest directories, or recover from another member. If "
                "this is the last copy, `kvutl salvage DATA-DIR --output NEW-DIR` makes a cluster "
                "of one with its data, without those writes"
            )

    def renew(self, member_id: int) -> None:
        """Begin a new history with this directory, for a forced start. The peers' IDs stay, because
        they identify the members that may be told of their removal. Blocks, and raises
        `OSError`."""
        record = read_directories(self.fs, self.directory)
        record = record._replace(
            ids={**record.ids, member_id: new_directory_id(self.clock.wall())},
            generation=record.generations.get(member_id, 0),
            digest=None,
        )
        write_directories(self.fs, self.directory, record)

    async def save(self, thread: LogThread, record: DirectoryRecord) -> None:
        """Write `record` in `thread`. Raises `OSError`."""
        failures: list[OSError] = []

        def write() -> None:
            try:
                write_directories(self.fs, self.directory, record)
            except OSError as error:
                self.log.warn("failed to store the IDs of the data directories", error=str(error))
                failures.append(error)

        written = asyncio.Event()
        thread.submit(write, lambda _: written.set())
        await written.wait()
        if failures:
            raise failures[0]
