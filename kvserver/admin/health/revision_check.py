"""Detects that members have different data, even if no CORRUPT alarm has been raised.

Members that have applied the same entries must have the same revision. `has_revision_gap` looks for
a hint in the members' statuses, and `find_revision_mismatch` tests it with reads. They must also
have the same keys at each revision, which `check_key_counts` tests, and the same history of values,
which `check_hashes` tests."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise, permutations

from kvserver.admin.health.facts import Member, RevisionMismatch
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.hashes import current_hashes, verdict
from kvserver.admin.health.model import Finding, Health, Severity
from kvserver.admin.health.storage_checks import COMPARE_HASHES, DIFFERENT_DATA_ADVICE
from kvserver.client import CallFailed, Client

ETCD_HASHED_BYTES_MAX = 64 << 20
"""The largest database of an etcd member that `check_hashes` hashes. etcd reads the whole database
for a hash, which delays its writes. Keydeck hashes in short steps."""


def has_revision_gap(health: Health) -> bool:
    """Whether two members' revisions differ by more than their applied Raft indexes do.

    That suggests different data, because each revision needs a Raft entry. It is only a hint,
    because a member doesn't read the two numbers atomically."""
    statuses = [row.member.status for row in health.rows if row.is_dependable and row.member.status]
    return any(
        ahead.revision - behind.revision > max(0, ahead.applied_index - behind.applied_index)
        for ahead, behind in permutations(statuses, 2)
    )


def find_revision_mismatch(client: Client, health: Health) -> RevisionMismatch | None:
    """Read from the members in turn, and return the first reads whose revision decreases.

    With equal data, the revision of successive linearizable reads never decreases. Statuses can't
    be used instead, because a member that only lags also reports a lower revision."""
    members = _readable_members(health)
    reads = []
    for member in members + members[:1]:
        with suppress(CallFailed):  # the read fails on a learner, or without permission
            reads.append((member.label, client.with_options(endpoint=member.reached_at).revision()))
    for (first, earlier), (second, later) in pairwise(reads):
        if later < earlier:
            return RevisionMismatch(first, earlier, second, later)
    return None


def check_key_counts(client: Client, health: Health) -> Iterator[Finding]:
    """Count each member's keys at one revision, and report different data if the numbers differ.

    etcd reads its whole index for a count, so this is too expensive for polling. A member is left
    out if its count fails, as it does on a learner, after a compaction, or without permission."""
    revision = 0  # the first count chooses the revision
    counts: list[tuple[Member, int]] = []
    for member in _readable_members(health):
        with suppress(CallFailed):
            at_member = client.with_options(endpoint=member.reached_at)
            response = at_member.range("", prefix=True, count_only=True, revision=revision)
            revision = revision or response.header.revision
            counts.append((member, response.count))
    if len({count for _, count in counts}) < 2:
        return
    listed = ", ".join(f"{member.label} has {count}" for member, count in counts)
    most, _ = max(counts, key=lambda pair: pair[1])
    fewest, _ = min(counts, key=lambda pair: pair[1])
    yield Finding(
        FindingId.DATA_CORRUPT,
        Severity.DANGER,
        "Data corrupt",
        f"The members have different numbers of keys at revision {revision}: {listed}.",
        DIFFERENT_DATA_ADVICE,
        f"diff <({_list_keys_command(most, revision)}) <({_list_keys_command(fewest, revision)})",
    )


def check_hashes(client: Client, health: Health) -> Iterator[Finding]:
    """Compare the members' hashes at one revision, and report different data if they differ. Also
    report each member whose hash couldn't be compared, and why."""
    if len(health.rows) < 2:
        return
    members = _readable_members(health)
    for_later = "Compare the hashes when the cluster isn't busy."
    if absent := [row.member.label for row in health.rows if row.member not in members]:
        advice = "Run kvctl doctor again when all members respond and have caught up."
        yield _not_compared(absent, "it is out of reach or not up to date", advice)
    if large := [member for member in members if _is_large_etcd(member)]:
        labels = [member.label for member in large]
        yield _not_compared(labels, "hashing it can slow etcd down", for_later)
    others = [member for member in members if member not in large]
    if len(others) < 2:
        return
    hashes = current_hashes(client, others, health.revision)
    returned = [result for result in hashes if result.hash is not None]
    if failed := [result for result in hashes if result.hash is None]:
        reasons = "; ".join(dict.fromkeys(result.failure for result in failed))
        advice = "Try again. If authentication is enabled, that needs a user with the role root."
        labels = [result.label for result in failed]
        yield _not_compared(labels, f"the request for its hash failed: {reasons}", advice)
    level, summary = verdict(returned)
    if level == "warn":
        labels = [result.label for result in returned]
        yield _not_compared(labels, "it is compacted to different revisions", for_later)
    elif level == "danger" and len(returned) > 1:
        yield Finding(
            FindingId.DATA_CORRUPT,
            Severity.DANGER,
            "Data corrupt",
            summary,
            DIFFERENT_DATA_ADVICE,
            COMPARE_HASHES,
        )


def _not_compared(labels: list[str], reason: str, advice: str) -> Finding:
    summary = f"The data of {', '.join(labels)} wasn't compared, because {reason}."
    return Finding(
        FindingId.DATA_NOT_COMPARED, Severity.OK, "Data", summary, advice, COMPARE_HASHES
    )


def _is_large_etcd(member: Member) -> bool:
    size_bytes = member.status.db_in_use_bytes if member.status else 0
    return not member.runs_keydeck and size_bytes > ETCD_HASHED_BYTES_MAX


def _list_keys_command(member: Member, revision: int) -> str:
    endpoint = shlex.quote(member.reached_at)
    return f"kvctl get '' --prefix --keys-only --rev={revision} --endpoints={endpoint}"


def _readable_members(health: Health) -> list[Member]:
    return [row.member for row in health.rows if row.is_dependable and row.member.status]
