"""The background job that indexes the keys of a snapshot file, so that users can browse it."""

from __future__ import annotations

from functools import partial

from console.backups.saved_snapshots import archive, verified_file
from console.cluster_api import snapshots
from console.domain.backups import uploads
from console.domain.backups.archive import ArchiveError
from console.domain.backups.backup_index import build, index_path
from console.domain.job_data import JobStep
from console.jobs.worker import Stopped, Worker, stage, steps_of
from kvserver.errors import BackupError
from kvserver.storage.temporary import NoRoom


def stages(file: str) -> list[JobStep]:
    return [stage(file, "open")]


class OpenBackup(Worker):
    def work(self) -> str:
        """Build the index of the snapshot file that the job's step names. Raises `Stopped` if the
        file is missing or unreadable, or the job may not continue."""
        [step] = steps_of(self.job)
        self.check_allowed()
        self.begin(step)
        file_name = step["member"]
        try:
            path = verified_file(self.job.cluster, file_name)
            build(index_path(path), snapshots.read(str(path)), partial(self.count, step))
        except (ArchiveError, BackupError, OSError) as error:
            message = f"The snapshot cannot be opened: {error}."
            is_invalid = isinstance(error, BackupError) and not isinstance(error, NoRoom)
            if is_invalid and uploads.is_upload(file_name):
                archive().remove(f"{self.job.cluster.snapshot_directory}/{file_name}")
                message += " The uploaded file was removed."
            raise Stopped(message) from None
        self.finish(step, f"{step['done']} records read")
        return ""
