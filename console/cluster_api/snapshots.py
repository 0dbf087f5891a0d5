"""Downloads snapshots (spec/maintenance.md §6), and reads the keys in their files."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from console.cluster_api import conversion
from console.cluster_api.errors import ClusterError, Denied, cluster_errors, domain_error
from console.cluster_api.maintenance import verified_response
from console.cluster_api.reader import Reader
from console.domain.backups.backup_index import IndexedKey
from console.domain.records import Key
from kvserver.admin.health.facts import Member
from kvserver.admin.health.member_calls import send_to
from kvserver.admin.snapshot_files import BackupRecord, backup_record, backup_records
from kvserver.client import Endpoint
from kvserver.client.snapshot_download import SnapshotDownload
from kvserver.proto import rpc_pb2

SNAPSHOT_SECONDS_MAX = 4 * 3600.0
QUORUM_SECONDS_MAX = 5.0


class MayBeOutdated(ClusterError):
    """A member can't confirm that it has all writes, because it has no quorum or is a learner."""


class SnapshotStream(SnapshotDownload):
    """A streaming download of one member's snapshot. Failures raise `ClusterError`. Without
    `allows_outdated`, the member must first serve a linearizable read."""

    def __init__(self, reader: Reader, member: Member, *, allows_outdated: bool = False) -> None:
        endpoint = Endpoint.parse(member.reached_at)
        header = verified_response(reader, member).header
        if not allows_outdated:
            header = _current_header(reader, member)
        self.cluster_id = header.cluster_id
        self.revision = header.revision
        """The member's revision just before the download; the snapshot has at least this
        revision."""
        with cluster_errors():
            super().__init__(reader._client.transport, endpoint, SNAPSHOT_SECONDS_MAX)

    def __iter__(self) -> Iterator[bytes]:
        with cluster_errors():
            yield from super().__iter__()


def _current_header(reader: Reader, member: Member) -> rpc_pb2.ResponseHeader:
    request = rpc_pb2.RangeRequest(key=b"\0", count_only=True)
    [read] = send_to(reader._client, [member], lambda s: s.kv.Range, request, QUORUM_SECONDS_MAX)
    if read.response is not None:
        header: rpc_pb2.ResponseHeader = read.response.header
        return header
    assert read.failure is not None
    error = domain_error(read.failure)
    if isinstance(error, Denied):
        raise error
    message = (
        f"{member.label} can't confirm that its data is current ({error.message}). To get its data "
        'anyway, select "Allow outdated data" under Backups, and download a snapshot'
    )
    raise MayBeOutdated(error.code, message, error.endpoint)


def read(path: str) -> Iterator[list[tuple[int, IndexedKey | None, bytes]]]:
    """Yield the records of a snapshot file in pages, as `backup_index.build` takes them. Raises
    `BackupError` if the file isn't a valid snapshot, and `OSError` if it can't be read."""
    for page in backup_records(path):
        yield [(record.revision, _indexed(record), record.kv.key) for record in page]


def keys_under(path: str, prefix: bytes) -> Iterator[Key]:
    """Yield the live keys of a snapshot file that start with `prefix`, in the order of their last
    changes. The file is read twice, so that the values needn't be kept in memory."""
    newest = {
        record.kv.key: record.revision_key
        for record in chain.from_iterable(backup_records(path))
        if record.kv.key.startswith(prefix)
    }
    for record in chain.from_iterable(backup_records(path)):
        if newest.get(record.kv.key) == record.revision_key and _is_version(record):
            yield conversion.key(record.kv, has_value=True)


def key_at(path: str, revision_key: bytes) -> Key | None:
    """Read the version of a key that a snapshot file stores under the database key
    `revision_key`."""
    record = backup_record(path, revision_key)
    return conversion.key(record.kv, has_value=True) if record else None


def _is_version(record: BackupRecord) -> bool:
    """False for a deletion, and for the record without a key that a restore leaves when it raises
    the revision."""
    return bool(record.kv.key) and not record.is_tombstone


def _indexed(record: BackupRecord) -> IndexedKey | None:
    if not _is_version(record):
        return None
    kv = record.kv
    revisions = kv.create_revision, kv.mod_revision, kv.version
    return IndexedKey(kv.key, record.revision_key, *revisions, kv.lease, len(kv.value))
