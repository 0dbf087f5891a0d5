"""What members tell each other about their data directories (spec/admission.md §1)."""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping
from enum import Enum
from types import MappingProxyType
from typing import NamedTuple

from kvserver.errors import KeydeckError
from kvserver.membership.ids import format_id, parse_id
from kvserver.platform.json_object import JsonObject
from kvserver.storage.directory_file import DirectoryRecord

DIRECTORIES_HEADER = "x-keydeck-directories"
ADMISSION_HEADER = "x-keydeck-admission"
INHERITED = 0
"""The ID of a directory that had data before it had an ID, or whose ID was lost. A member's ID can
change to `INHERITED`, but never back."""
FOUNDED = 0
"""The digest of a cluster that was founded without data."""
RANDOM_BITS = 22


class InvalidFacts(KeydeckError):
    """The headers of a peer can't be parsed."""


class Stage(Enum):
    """How far a directory has come in its cluster."""

    JOINING = "joining"
    """It has an empty log, and wasn't let in."""
    NEW = "new"
    """It was created as a founder's or by a restore, and has no entry from a leader."""
    FOUNDING = "founding"
    """It has entries from the first leaders, but hasn't seen a commit."""
    MEMBER = "member"
    """It has seen a commit, or was let in."""
    UNKNOWN = "unknown"
    """The peer doesn't tell, because it runs etcd or a release before 0.3.0."""


class Facts(NamedTuple):
    """What one member knows about its own directory and those of the others."""

    member_id: int
    cluster_id: int
    stage: Stage
    record: DirectoryRecord

    @property
    def directory_id(self) -> int:
        return self.record.ids.get(self.member_id, INHERITED)

    @property
    def is_restored(self) -> bool:
        """Whether a restore has made this directory, and it hasn't been part of a cluster since."""
        return bool(self.record.digest) and self.stage in (Stage.NEW, Stage.FOUNDING)

    def headers(self) -> dict[str, str]:
        record = self.record
        digest = "" if record.digest is None else format_id(record.digest)
        generations = dict(record.generations)
        if record.is_superseded(self.member_id):
            del generations[self.member_id]  # an old copy's mark would supersede its original too
        fields = (self.stage.value, format_id(record.generation), digest, _join(generations))
        return {
            DIRECTORIES_HEADER: _join({self.member_id: self.directory_id, **record.ids}),
            ADMISSION_HEADER: ";".join(fields),
        }


class VoterState(NamedTuple):
    """What a voter reports to a newcomer, in addition to its `Facts`. The defaults stand for etcd,
    which reports nothing."""

    term: int = 0
    last_index: int = 0
    is_settled: bool = True
    """Whether the voter has its cluster's data, and no unfinished change of voters."""
    refills: Mapping[int, int] = MappingProxyType({})
    """See `DirectoryRecord.refills`."""
    log_bytes: int = 0
    """The size of the log that the voter would send, or 0 if it would send its database."""

    def encode(self) -> bytes:
        return json.dumps(self._asdict() | {"refills": _join(self.refills)}).encode()

    @classmethod
    def parse(cls, body: bytes) -> VoterState:
        """Raises `ValueError`."""
        fields = JsonObject.parse(body)
        return cls(
            fields.number("term"),
            fields.number("last_index"),
            fields.flag("is_settled"),
            _split(fields.text("refills")),
            fields.number("log_bytes"),
        )


def facts_of(headers: Mapping[str, str]) -> Facts:
    """Parse the headers of a peer's request or response. The member ID is 0 if the peer is etcd.
    Raises `InvalidFacts`."""
    try:
        cluster_id = parse_id(headers.get("x-etcd-cluster-id", "0"))
        ids = _split(headers.get(DIRECTORIES_HEADER, ""))
        sender = next(iter(ids), 0)
        if ADMISSION_HEADER not in headers:
            return Facts(sender, cluster_id, Stage.UNKNOWN, DirectoryRecord(ids))
        # Later releases may add fields.
        stage, generation, digest, generations, *_ = headers[ADMISSION_HEADER].split(";")
        record = DirectoryRecord(
            ids, parse_id(generation), _split(generations), parse_id(digest) if digest else None
        )
        return Facts(sender, cluster_id, Stage(stage), record)
    except ValueError:
        raise InvalidFacts("invalid header with a cluster ID or data directories") from None


def new_directory_id(wall_seconds: float) -> int:
    """Return an ID that begins with the time in milliseconds, so that newer IDs are larger."""
    milliseconds = int(wall_seconds * 1000)
    return (milliseconds << RANDOM_BITS | secrets.randbits(RANDOM_BITS) | 1) % 2**64


def _join(numbers: Mapping[int, int]) -> str:
    return ",".join(f"{format_id(member)}={format_id(value)}" for member, value in numbers.items())


def _split(text: str) -> dict[int, int]:
    pairs = [pair.split("=") for pair in text.split(",") if pair]
    return {parse_id(member): parse_id(value) for member, value in pairs}
