"""The background job that indexes the keys of a snapshot file, so that users can browse it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial

from console.cluster_api import snapshots
from console.cluster_api.saved_snapshots import archive, verified_file
from console.cluster_api.snapshots import BackupEntry
from console.domain.backups import uploads
from console.domain.backups.archive import ArchiveError
from console.domain.backups.backup_index import IndexedKey, build, index_path
from console.domain.job_data import JobStep
from console.jobs.worker import Stopped, Worker, stage, steps_of
from console.models import Job
from kvserver.errors import BackupError
from kvserver.storage.temporary import NoRoom


@dataclass(frozen=True, slots=True)
class Dependencies:
    read: Callable[[str], Iterator[list[BackupEntry]]] = snapshots.read


def stages(file: str) -> list[JobStep]:
    return [stage(file, "open")]


class OpenBackup(Worker):
    def __init__(self, job: Job, dependencies: Dependencies | None = None) -> None:
        super().__init__(job)
        self.dependencies = dependencies or Dependencies()

    def work(self) -> str:
        """Build the index of the snapshot file that the job's step names. Raises `Stopped` if the
        file is missing or unreadable, or the job may not continue."""
        [step] = steps_of(self.job)
        self.check_allowed()
        self.begin(step)
        file_name = step["member"]
        try:
            path = verified_file(self.job.cluster, file_name)
            build(
                index_path(path),
                _entries(self.dependencies.read(str(path))),
                partial(self.count, step),
            )
        except (ArchiveError, BackupError, OSError) as error:
            message = f"The snapshot cannot be opened: {error}."
            is_invalid = isinstance(error, BackupError) and not isinstance(error, NoRoom)
            if is_invalid and uploads.is_upload(file_name):
                archive().remove(f"{self.job.cluster.snapshot_directory}/{file_name}")
                message += " The uploaded file was removed."
            raise Stopped(message) from None
        self.finish(step, f"{step['done']} records read")
        return ""


def _entries(
    pages: Iterator[list[BackupEntry]],
) -> Iterator[Iterable[tuple[int, IndexedKey | None, bytes]]]:
    for page in pages:
        yield [(record.revision, _entry(record), record.key) for record in page]


def _entry(record: BackupEntry) -> IndexedKey | None:
    key = record.kv
    if key is None:
        return None
    return IndexedKey(
        key.key,
        record.revision_key,
        key.create_revision,
        key.mod_revision,
        key.version,
        key.lease,
        key.size_bytes or 0,
    )
