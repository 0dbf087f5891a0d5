"""Detects that members have different data, even if no CORRUPT alarm has been raised.

Members that have applied the same entries must have the same revision. `has_revision_gap` looks for
a hint in the members' statuses, and `check_revisions` tests it with reads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise, permutations

from kvserver.admin.health.diagnosis import Finding, Health, Severity
from kvserver.client import CallFailed, Client


def has_revision_gap(health: Health) -> bool:
    """Whether two members' revisions differ by more than their applied Raft indexes do.

    That suggests different data, because each revision needs a Raft entry. It is only a hint,
    because a member doesn't read the two numbers atomically."""
    statuses = [row.member.status for row in health.rows if row.is_dependable and row.member.status]
    return any(
        ahead.revision - behind.revision > max(0, ahead.applied_index - behind.applied_index)
        for ahead, behind in permutations(statuses, 2)
    )


def check_revisions(client: Client, health: Health) -> Iterator[Finding]:
    """Read from the members in turn, and report different data if the revision decreases.

    With equal data, the revision of successive linearizable reads never decreases. Statuses can't
    be used instead, because a member that only lags also reports a lower revision."""
    members = [row.member for row in health.rows if row.is_dependable and row.member.status]
    reads = []
    for member in members + members[:1]:
        with suppress(CallFailed):  # the read fails on a learner, or without permission
            reads.append((member.label, client.with_options(endpoint=member.reached_at).revision()))
    for (first, earlier), (second, later) in pairwise(reads):
        if later < earlier:
            yield Finding(
                "data-corrupt",
                Severity.DANGER,
                "Data corrupt",
                f"The members' data differs: {first} has revision {earlier}, {second} has {later}.",
                "Replace the member that has the wrong data, or restore all members from the same "
                "snapshot.",
                "kvctl endpoint hashkv --cluster",
            )
