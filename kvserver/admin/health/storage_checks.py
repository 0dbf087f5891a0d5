"""Reports alarms, stopped users, and databases or disks that are almost full."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from kvserver.admin.health.facts import Member, MemberStatus, Observation
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.model import DAY_SECONDS, Alarm, Finding, MemberHealth, Severity
from kvserver.platform.clock import utc

QUOTA_SHARE_MAX = 0.8
FREE_SHARE_MAX = 0.5
FREE_BYTES_MIN = 100_000_000
"""The amount of free space in a database from which defragmentation is worthwhile."""
DIFFERENT_DATA_ADVICE = (
    "Look at what differs before you trust the majority, because a single member can be the intact "
    "one. If the majority has the right data, replace the others. Otherwise, restore the cluster "
    "from a snapshot of the intact member."
)
COMPARE_HASHES = "kvctl endpoint hashkv --cluster"


def is_near_quota(size_bytes: int, quota_bytes: int) -> bool:
    return 0 < QUOTA_SHARE_MAX * quota_bytes < size_bytes


def is_defragmenting_enough(in_use_bytes: int, quota_bytes: int) -> bool:
    """Whether defragmenting is certain to bring a database well below its quota.

    If the result is false, defragmenting may still be enough. It also merges half-empty pages, so
    the database can become smaller than `in_use_bytes`."""
    return quota_bytes != 0 and not is_near_quota(in_use_bytes, quota_bytes)


def check_alarms(alarms: Sequence[Alarm], statuses: Sequence[MemberStatus]) -> Iterator[Finding]:
    if any(alarm.kind == "CORRUPT" for alarm in alarms):
        yield Finding(
            FindingId.DATA_CORRUPT,
            Severity.DANGER,
            "Data corrupt",
            "CORRUPT alarm: the members' data differs, and writes are rejected.",
            f"Compare the hashes; the alarm may name an intact member. {DIFFERENT_DATA_ADVICE} "
            "Then compare again, and disarm the alarm.",
            COMPARE_HASHES,
        )
    if full := [alarm.member for alarm in alarms if alarm.kind == "NOSPACE"]:
        summary = f"NOSPACE on {', '.join(full)}: writes are refused. Reads and deletes still work."
        # Use `;` instead of `&&`: defrag fails if a member is down or a learner, but it still frees
        # the other members' space.
        command = "kvctl defrag --cluster; kvctl alarm disarm"
        if all(
            is_defragmenting_enough(status.db_in_use_bytes, status.db_quota_bytes)
            for status in statuses
        ):
            advice = (
                "Defragment, and disarm the alarm. That frees enough space under the quota, and "
                "loses nothing."
            )
        else:
            revision = max(status.revision for status in statuses)
            advice = (
                "Defragment, and disarm the alarm. That loses nothing. If the alarm returns, "
                f"{_compaction_advice(revision)}, and repeat both steps. "
                "If it still returns, delete keys or raise --quota-backend-bytes."
            )
        yield Finding(
            FindingId.DATABASE_FULL, Severity.DANGER, "Database full", summary, advice, command
        )
    if statuses and not alarms:
        yield Finding(FindingId.ALARMS, Severity.OK, "No alarms", "No alarms.")


def check_stopped_users(members: Sequence[Member]) -> Iterator[Finding]:
    voters = [member for member in members if not member.is_learner]  # learners take no writes
    for user in sorted({user for member in voters for user in member.stopped_users}):
        yield Finding(
            FindingId.USER_STOPPED,
            Severity.WARN,
            "User stopped",
            f"The user {user} was about to fill the database, so its puts and new leases are "
            "refused.",
            "Stop the program that writes as this user. Then compact the history, delete keys or "
            "raise --quota-backend-bytes. The user can write again five minutes after it was "
            "stopped, if less than 95 % of the quota is in use.",
            "kvctl clients list",
        )


def check_disks(members: Sequence[Member]) -> Iterator[Finding]:
    for member in members:
        for disk in member.full_disks:
            yield Finding(
                FindingId.DISK_ALMOST_FULL,
                Severity.WARN,
                "Disk almost full",
                f"The {'log' if disk.is_log_disk else 'data'} disk of {member.label} has "
                f"{_mebibytes(disk.free_bytes)} free, but needs {_mebibytes(disk.needed_bytes)}.",
                "Delete other programs' files, or enlarge the disk. A member stops when its disk "
                "is full.",
                members=(member,),
            )


def check_database(
    name: str,
    size_bytes: int,
    in_use_bytes: int,
    quota_bytes: int,
    endpoint: str = "",
    revision: int = 0,
) -> Iterator[Finding]:
    """Yield a finding if the database of the member `name` is almost full or fragmented. The
    member's `endpoint` and `revision` appear in the suggested commands."""
    free_bytes = size_bytes - in_use_bytes
    free = f"{_mebibytes(free_bytes)} of it are free pages"
    advice = "Defragment it."
    command = f"kvctl defrag --endpoints={shlex.quote(endpoint)}"
    is_fragmented = free_bytes > FREE_SHARE_MAX * size_bytes
    if is_near_quota(size_bytes, quota_bytes):
        used = f"{name} has used {100 * size_bytes // quota_bytes} % of its quota"
        if is_defragmenting_enough(in_use_bytes, quota_bytes):
            summary = f"{used}; {free}."
        else:
            summary = f"{used}, mostly for keys and their history."
            advice = (
                "Defragmenting loses nothing, but may free little. If the database stays almost "
                f"full, raise --quota-backend-bytes, or {_compaction_advice(revision)} and "
                "defragment again."
            )
        yield Finding(
            FindingId.NEAR_QUOTA, Severity.WARN, "Database almost full", summary, advice, command
        )
    elif is_fragmented and free_bytes > FREE_BYTES_MIN:
        summary = f"The database of {name} is fragmented; {free}."
        yield Finding(
            FindingId.FRAGMENTED, Severity.WARN, "Database fragmented", summary, advice, command
        )


def check_space(rows: Sequence[MemberHealth], alarms: Sequence[Alarm]) -> list[Finding]:
    if any(alarm.kind == "NOSPACE" for alarm in alarms):
        return []  # the alarm's finding covers all members
    findings: list[Finding] = []
    statuses = [(row.member, row.member.status) for row in rows if row.member.status]
    for member, status in statuses:
        sizes = status.db_size_bytes, status.db_in_use_bytes, status.db_quota_bytes
        if obstacle := member.promotion_obstacle:
            title = "Learner over its quota"
            summary = f"The learner {member.label} is over its quota, which stops no writes."
            advice = f"Don't promote it yet: {obstacle}."
            findings.append(Finding(FindingId.NEAR_QUOTA, Severity.WARN, title, summary, advice))
        else:
            findings += check_database(member.label, *sizes, member.reached_at, status.revision)
    if statuses and not findings:
        largest = _mebibytes(max(status.db_size_bytes for _, status in statuses))
        return [
            Finding(FindingId.SPACE, Severity.OK, "Space", f"The largest database is {largest}.")
        ]
    return findings


def check_history(observation: Observation) -> Iterator[Finding]:
    compacted_at = max((member.early_compaction_time for member in observation.members), default=0)
    if compacted_at and observation.wall_seconds - compacted_at < DAY_SECONDS:
        summary = (
            "The quota has shortened the history: old versions were compacted early, most recently "
            f"at {utc(compacted_at):%Y-%m-%d %H:%M} UTC."
        )
        advice = "To keep more history, raise --quota-backend-bytes."
        yield Finding(
            FindingId.HISTORY_SHORTENED, Severity.OK, "History shortened", summary, advice
        )


def _compaction_advice(revision: int) -> str:
    command = f"kvctl compaction --physical --command-timeout=1h {revision}"
    return f"permanently delete all history with `{command}` (current values stay)"


def _mebibytes(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:,.1f} MiB"
