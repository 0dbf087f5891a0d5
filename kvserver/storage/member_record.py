"""Stores the facts that a member needs to repair itself: its IDs, peers and earlier repairs.

A member with a damaged WAL or database sets these files aside, and gets the data from the leader
again (app/recovery/repair.py). So the facts must be stored outside these files.

`member/keydeck.member` holds the CRC-32C of a JSON object as 8 hexadecimal digits, then that
object. It is replaced atomically. `keydeck.member.copy` has the same content, because during a
repair no other file lists the current peers. If both are damaged, the next start writes them again
from the WAL and the database."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from typing import NamedTuple

from google_crc32c import extend as extend_crc

from kvserver.membership import Member
from kvserver.storage.filesystem import FileSystem, read_or_empty, replace_file

RECORD_NAME = "keydeck.member"
RECORD_NAMES = (RECORD_NAME, RECORD_NAME + ".copy")
WHOLE_DIRECTORY = "directory"
"""The part that a refill replaces, because the data directory was empty or outdated."""
_CRC_DIGITS = 8


class Repair(NamedTuple):
    """One self-repair of a member: when it set its damaged data aside, and which part was
    damaged."""

    wall_seconds: float
    part: str
    """"database" or "log" if that was damaged, or `WHOLE_DIRECTORY`."""


class MemberRecord(NamedTuple):
    """The facts that a member needs to repair itself, as stored in `member/keydeck.member`."""

    member_id: int
    cluster_id: int
    peers: tuple[Peer, ...] = ()
    """All members of the cluster, including this one."""
    lost_term: int = 0
    """The raft term in which this member last discarded its log, or 0 (`raft.Config.lost_term`)."""
    repairs: tuple[Repair, ...] = ()
    """The latest repairs, oldest first."""
    wal_dir: str = "wal"
    """The WAL's directory at the last start, relative to the directory of this file."""
    volumes: tuple[str, ...] = ()
    """The directories that may be on a separate volume, relative to the directory of this file.
    If one of them is empty, its data isn't necessarily lost: the volume might not be mounted."""
    lost_index: int = 0
    """The commit index of the data that a repair has set aside. It is kept until the member serves
    requests again."""

    @property
    def only_other_voter(self) -> int:
        """The ID of the other voter if this member is one of two, and otherwise 0."""
        voters = {peer.id for peer in self.peers if not peer.is_learner}
        others = voters - {self.member_id}
        return others.pop() if len(voters) == 2 and len(others) == 1 else 0

    def with_members(self, members: Iterable[Member]) -> MemberRecord:
        """Return this record with `members` as its peers."""
        return self._replace(peers=tuple(Peer(m.id, m.peer_urls, m.is_learner) for m in members))


class Peer(NamedTuple):
    """The part of a `Member` that is needed to reach it and to count a quorum."""

    id: int
    peer_urls: tuple[str, ...]
    is_learner: bool


def read_record(fs: FileSystem, directory: str) -> MemberRecord | None:
    """Return the record in `directory`, or None if both files are missing or damaged."""
    for name in RECORD_NAMES:
        if data := read_checked(fs, os.path.join(directory, name)):
            break
    else:
        return None
    fields = json.loads(data)
    fields.pop("history_id", None)  # written up to release 0.2.0
    record = MemberRecord(**fields)
    return record._replace(
        peers=tuple(Peer(id_, tuple(urls), is_learner) for id_, urls, is_learner in record.peers),
        volumes=tuple(record.volumes),
        repairs=tuple(Repair(*repair) for repair in record.repairs),
    )


def write_record(fs: FileSystem, directory: str, record: MemberRecord) -> None:
    """Write `record` to both copies of the member file in `directory`, atomically and durably. A
    copy that is already up to date isn't written."""
    for name in RECORD_NAMES:
        write_checked(fs, os.path.join(directory, name), json.dumps(record._asdict()).encode())


def read_checked(fs: FileSystem, path: str) -> bytes:
    """Return the data that `write_checked` wrote, or b"" if the file is missing or damaged."""
    content = read_or_empty(fs, path)
    data = content[_CRC_DIGITS:]
    return data if content == _with_crc(data) else b""


def write_checked(fs: FileSystem, path: str, data: bytes) -> None:
    """Replace the file with a checksum and `data`, unless it already has that content."""
    content = _with_crc(data)
    if read_or_empty(fs, path) != content:
        replace_file(fs, path, content)


def _with_crc(data: bytes) -> bytes:
    return b"%08x%s" % (extend_crc(0, data), data)
