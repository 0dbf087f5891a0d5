"""Finds members with different data by their revisions, without a CORRUPT alarm."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise, permutations

from kvserver.admin.health.diagnosis import Finding, Health, Severity
from kvserver.client import CallFailed, Client


def has_revision_gap(health: Health) -> bool:
    """Whether a member lacks more revisions than Raft entries, although each revision takes an
    entry. This is only a hint, because a status isn't read atomically."""
    statuses = [row.member.status for row in health.rows if row.is_dependable and row.member.status]
    return any(
        one.revision - other.revision > max(0, one.applied_index - other.applied_index)
        for one, other in permutations(statuses, 2)
    )


def check_revisions(client: Client, health: Health) -> Iterator[Finding]:
    """Read from the members in turn. With equal data, the revision of linearizable reads never goes
    back; that of a status does if a member lags."""
    members = [row.member for row in health.rows if row.is_dependable and row.member.status]
    reads = []
    for member in members + members[:1]:
        with suppress(CallFailed):  # a learner, or the user may not read
            reads.append((member.label, client.with_options(endpoint=member.reached_at).revision()))
    for (first, earlier), (second, later) in pairwise(reads):
        if later < earlier:
            yield Finding(
                "data-corrupt",
                Severity.DANGER,
                "Data corrupt",
                f"The members' data differs: {first} has revision {earlier}, {second} has {later}.",
                "Replace the member with the wrong data, or restore all members from one file.",
                "kvctl endpoint hashkv --cluster",
            )
