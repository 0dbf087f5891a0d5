"""Stores what a member knows about its cluster's data directories (rafthttp/admission).

Both files hold a checksum as in member_record.py, and then JSON. They are optional in format 3, and
separate from the member record, so that earlier releases can still read that record.

- `member/keydeck.directories`: a list of pairs, each a member ID and the ID of that member's
  directory. A conversion to etcd deletes it.
- `member/keydeck.generations`: an object with `format` (1), `generation`, `generations` as a list
  of pairs, `digest`, and optionally `refills` as a list of pairs. A conversion to etcd keeps it.

Release 0.2.0 had no second file. It wrote `member/founded` where the digest is now 0."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from kvserver.errors import FatalError
from kvserver.storage.filesystem import FileSystem
from kvserver.storage.member_record import read_checked, write_checked

DIRECTORIES_NAME = "keydeck.directories"
GENERATIONS_NAME = "keydeck.generations"
FOUNDED_NAME = "founded"
FORMAT = 1


class DirectoryRecord(NamedTuple):
    """The data directories of a cluster, as one member knows them."""

    ids: Mapping[int, int]
    """The ID of each member's directory. Within a cluster, it changes only to 0."""
    generation: int = 0
    """Rises when this directory is let in, and when its member stops. It is never above this
    member's entry in `generations`. If it is below, the directory is superseded."""
    generations: Mapping[int, int] = MappingProxyType({})
    """The latest generation of each member. None of them ever falls."""
    digest: int | None = None
    """A digest of the data that the cluster began with: 0 for none, and None if it is unknown."""
    refills: Mapping[int, int] = MappingProxyType({})
    """The members that were refilled recently, with the Unix time of that."""

    def is_superseded(self, member_id: int) -> bool:
        """Whether this directory, which belongs to `member_id`, is known to be outdated."""
        return self.generation < self.generations.get(member_id, 0)


def read_directories(fs: FileSystem, directory: str) -> DirectoryRecord:
    """Return the stored record. The part in a missing or damaged file has its defaults. Raises
    `FatalError` for a later format."""
    ids = dict(json.loads(read_checked(fs, os.path.join(directory, DIRECTORIES_NAME)) or "[]"))
    path = os.path.join(directory, GENERATIONS_NAME)
    data = read_checked(fs, path)
    if not data:
        was_founded = fs.exists(os.path.join(directory, FOUNDED_NAME))
        return DirectoryRecord(ids, digest=0 if was_founded else None)
    fields = json.loads(data)
    if fields["format"] != FORMAT:
        raise FatalError(
            f"{path!r} has format {fields['format']}; this Keydeck only reads format {FORMAT}. Use "
            "the version of Keydeck that wrote it"
        )
    generations = dict(fields["generations"])
    refills = dict(fields.get("refills", ()))
    return DirectoryRecord(ids, fields["generation"], generations, fields["digest"], refills)


def write_directories(fs: FileSystem, directory: str, record: DirectoryRecord) -> None:
    """Write the files that have changed. The generation comes last, because it makes a directory a
    member."""
    ids = json.dumps(sorted(record.ids.items()))
    write_checked(fs, os.path.join(directory, DIRECTORIES_NAME), ids.encode())
    fields = {
        "format": FORMAT,
        "generation": record.generation,
        "generations": sorted(record.generations.items()),
        "digest": record.digest,
        "refills": sorted(record.refills.items()),
    }
    write_checked(fs, os.path.join(directory, GENERATIONS_NAME), json.dumps(fields).encode())
    if fs.exists(founded := os.path.join(directory, FOUNDED_NAME)):
        fs.unlink(founded)
