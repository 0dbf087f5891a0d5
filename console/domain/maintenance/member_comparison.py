"""Compares one key on all members, to tell a member that lags from one with different data.

The key is read from each member in three ways:

- serializable: returns what the member has applied, which may be out of date (spec/kv.md R12);
- linearizable: is confirmed by a quorum, so it must be up to date;
- pinned: reads all members at the same revision, so the results must be equal."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from console.domain.records import Key


@dataclass(frozen=True, slots=True)
class MemberAnswer:
    """A member's response to a read. `revision` is the revision of its store, and `key` is None if
    the key doesn't exist. If the read failed, `failure` says why."""

    revision: int = 0
    key: Key | None = None
    failure: str = ""

    @property
    def is_answer(self) -> bool:
        return not self.failure

    @property
    def state(self) -> tuple[object, ...]:
        """Return the key's fields that must be equal on members with consistent data."""
        key = self.key
        if key is None:
            return ("absent",)
        return key.value, key.mod_revision, key.create_revision, key.version, key.lease


@dataclass(frozen=True, slots=True)
class Reading:
    """The results of three reads of one key from one member.

    `pinned` was read at a fixed revision, the same for all members. The caller must do the
    serializable reads on all members before the first linearizable read."""

    label: str
    linearizable: MemberAnswer
    serializable: MemberAnswer
    pinned: MemberAnswer


@dataclass(frozen=True, slots=True)
class ComparedReading:
    """One member's responses for a key, and how they differ from the other members' responses."""

    reading: Reading
    differs: bool
    """Whether the pinned read differs from the most common result."""
    is_old: bool
    """Whether the serializable read returned an outdated version of the key."""
    behind: int
    """By how many revisions this member's serializable read lags behind the newest member's."""


def compare_readings(readings: Sequence[Reading]) -> list[ComparedReading]:
    newest = max(
        (reading.serializable for reading in readings),
        key=lambda answer: answer.revision,
        default=MemberAnswer(),
    )
    answered = [reading.pinned.state for reading in readings if reading.pinned.is_answer]
    majority = max(answered, key=answered.count, default=None)
    return [_mark(reading, newest, majority) for reading in readings]


def _mark(
    reading: Reading, newest: MemberAnswer, majority: tuple[object, ...] | None
) -> ComparedReading:
    answer = reading.serializable
    behind = newest.revision - answer.revision if answer.is_answer else 0
    return ComparedReading(
        reading=reading,
        differs=reading.pinned.is_answer and reading.pinned.state != majority,
        is_old=behind > 0 and answer.state != newest.state,
        behind=behind,
    )


def summarize(rows: Sequence[ComparedReading], pinned_at: int) -> tuple[str, str]:
    """Summarize whether all members returned the same data for a key at the revision `pinned_at`.
    Return a severity (ok, warn or danger) and a message."""
    answered = [row for row in rows if row.reading.pinned.is_answer]
    unreachable = [row.reading.label for row in rows if not row.reading.serializable.is_answer]
    unconfirmed = [
        row.reading.label
        for row in rows
        if row.reading.serializable.is_answer and not row.reading.linearizable.is_answer
    ]
    if not answered:
        return "warn", "No member responded."
    if any(row.differs for row in answered):
        return "danger", (
            f"The members disagree about this key at revision {pinned_at}. "
            "Compare their hashes first."
        )
    # The linearizable reads came last, so they must include every revision that was read before.
    newest_revision = max(row.reading.serializable.revision for row in rows)
    lacking_members = [
        row.reading.label for row in rows if 0 < row.reading.linearizable.revision < newest_revision
    ]
    if lacking_members:
        return "danger", (
            f"The members' data differs: revision {newest_revision} is missing on "
            f"{', '.join(lacking_members)}. Compare their hashes."
        )
    level = "ok"
    sentences = [f"At revision {pinned_at} all {len(answered)} members agree."]
    if len(answered) == 1:
        sentences = [f"Only one member responded for revision {pinned_at}."]
    old = [row.reading.label for row in rows if row.is_old]
    if old:
        level = "warn"
        sentences.append(f"Serializable reads from {', '.join(old)} still return an older version.")
    if unconfirmed:
        level = "warn"
        sentences.append(f"The linearizable read failed on {', '.join(unconfirmed)}.")
    if unreachable:
        level = "warn"
        sentences.append(f"{', '.join(unreachable)} didn't respond.")
    return level, " ".join(sentences)
