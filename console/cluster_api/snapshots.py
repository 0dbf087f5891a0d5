"""Downloads and verifies snapshots (spec/maintenance.md §6)."""

from __future__ import annotations

from collections.abc import Iterator

from console.cluster_api.errors import cluster_errors
from console.cluster_api.maintenance import verified_response
from console.cluster_api.reader import Reader
from kvserver.client import Endpoint
from kvserver.client.backup import BackupError, BackupStatus, backup_status
from kvserver.client.observation import Member
from kvserver.client.snapshot_download import SnapshotDownload

SNAPSHOT_SECONDS_MAX = 4 * 3600.0

__all__ = ["BackupError", "BackupStatus", "SnapshotStream", "backup_status"]


class SnapshotStream(SnapshotDownload):
    """A streaming download of one member's snapshot. Failures raise `ClusterError`."""

    def __init__(self, reader: Reader, member: Member) -> None:
        endpoint = Endpoint.parse(member.reached_at)
        header = verified_response(reader, endpoint, member).header
        self.cluster_id = header.cluster_id
        self.revision = header.revision
        """The member's revision just before the download; the snapshot has at least this
        revision."""
        with cluster_errors():
            super().__init__(reader._client.transport, endpoint, SNAPSHOT_SECONDS_MAX)

    def __iter__(self) -> Iterator[bytes]:
        with cluster_errors():
            yield from super().__iter__()
