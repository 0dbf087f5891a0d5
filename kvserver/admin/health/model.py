"""The result of a diagnosis: the state of each member (its "row"), and a list of findings.

A finding is the result of one check, such as "m2 is down", with a severity and advice."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum

from kvserver.admin.health.facts import Cause, Member, MemberStatus, Observation
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.links import connected_count
from kvserver.errors import DISK_STALLED, NoLeader

APPLIED_LAG_MAX = 1_000
"""How many committed Raft entries a member may have unapplied before that is reported."""
RAFT_LAG_MAX = 5_000
"""How far a member's Raft commit index may trail the others before that is reported."""
EARLY_COMPACTION_SHARE_MAX = 0.7
"""While early compactions work, they keep the pages in use below this share of the quota."""
DAY_SECONDS = 86_400
ALARM_TEXT = re.compile(r"(?:memberID:\s*(?P<member_id>\d+)\s+)?alarm:\s*(?P<kind>\w+)")
"""Matches an alarm's text. etcd omits the member ID if it doesn't know which member differs."""


class Severity(IntEnum):
    OK = 0
    WARN = 1
    DANGER = 2

    @property
    def label(self) -> str:
        return self.name.lower()


class State(StrEnum):
    """The health state of one member. The values are display texts."""

    HEALTHY = "healthy"
    BEHIND = "behind"
    NEAR_QUOTA = "near quota"
    ERRORS = "reports errors"
    NO_LEADER = "no leader"
    NOSPACE = "NOSPACE"
    CORRUPT = "writes blocked"
    """The cluster has a CORRUPT alarm. All members get this state, because the alarm may name the
    wrong member: if the leader's data is corrupt, it names an intact follower."""
    NOT_STARTED = "not started"
    DOWN = "down"
    DAMAGED = "damaged"
    REPAIRING = "repairing"
    WAITING = "waiting"
    UNREACHABLE = "unreachable"
    """The member is running, but this client can't reach it."""
    DEFRAGMENTING = "being defragmented"
    """The etcd member still takes part in Raft, but serves no clients."""
    REJECTED = "not authenticated"
    UNKNOWN = "not responding"


CRITICAL_STATES = {
    State.NO_LEADER,
    State.NOSPACE,
    State.CORRUPT,
    State.DOWN,
    State.DAMAGED,
    State.WAITING,
}
REPAIR_STATES = {
    Cause.DAMAGED: State.DAMAGED,
    Cause.REPAIRING: State.REPAIRING,
    Cause.WAITING: State.WAITING,
}


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one cluster health check. Programs rely on `id`; the texts may change."""

    id: FindingId
    severity: Severity
    title: str
    summary: str
    advice: str = ""
    command: str = ""
    members: tuple[Member, ...] = ()
    """The affected members. Empty if the finding is about the whole cluster."""

    def is_about(self, member: Member) -> bool:
        """Whether the finding affects `member`. Names aren't compared, because two members can
        have the same name."""
        return any(
            (other.id, other.endpoints) == (member.id, member.endpoints) for other in self.members
        )


@dataclass(frozen=True, slots=True)
class Alarm:
    kind: str
    member_id: int
    member: str

    @property
    def hex_id(self) -> str:
        return f"{self.member_id:x}"

    @property
    def label(self) -> str:
        """The display text. For a CORRUPT alarm it names no member, because that alarm may name an
        intact member."""
        return self.kind if self.kind == "CORRUPT" else f"{self.kind} on {self.member}"


@dataclass(frozen=True, slots=True)
class MemberHealth:
    member: Member
    state: State
    is_leader: bool
    raft_lag: int = 0
    notes: tuple[str, ...] = ()
    is_cut_off: bool = False
    """Whether the member responds, but has no leader although the cluster has a quorum."""
    is_stuck: bool = False
    """Whether the member's commit index is behind the other members' and no longer advances."""
    is_behind_tunnel: bool = False
    """Whether the member is running, but the client has no route to it. For example, the client may
    connect through an SSH tunnel to another member."""

    @property
    def is_usable(self) -> bool:
        """Whether the member responds, and is neither cut off nor stalled."""
        return self.member.status is not None and self.can_acknowledge

    @property
    def can_acknowledge(self) -> bool:
        """Whether the member is running, and nothing is known to keep it from storing writes."""
        return self.is_running and not (self.is_cut_off or self.is_stalled)

    @property
    def severity(self) -> Severity:
        if self.state is State.HEALTHY:
            return Severity.OK
        return Severity.DANGER if self.state in CRITICAL_STATES else Severity.WARN

    @property
    def is_running(self) -> bool:
        """Whether there is evidence that the member is running, and has its data."""
        absent = (State.NOT_STARTED, State.DOWN, State.UNKNOWN, *REPAIR_STATES.values())
        return self.state not in absent

    @property
    def is_stalled(self) -> bool:
        """Whether the member has stopped writing its Raft log, for example because its disk hangs.

        Such a member can look healthy. It may still confirm reads, report an old leader, and report
        a commit index that it hasn't stored."""
        return self.is_stuck or DISK_STALLED in self.notes

    @property
    def is_dependable(self) -> bool:
        """Whether the quorum can rely on this member if another member fails. The member must
        respond, have a leader and have caught up; being connected to the other members isn't
        enough."""
        return self.is_usable and self.has_caught_up and not reports_no_leader(self.member)

    @property
    def has_caught_up(self) -> bool:
        status = self.member.status
        return status is not None and not (self.is_stuck or is_behind(status, self.raft_lag))


@dataclass(frozen=True, slots=True)
class Health:
    """A cluster's diagnosed health: the state of each member, and the findings."""

    findings: tuple[Finding, ...]
    """All findings, the most serious first."""
    quorum_finding: Finding
    """The finding about the quorum, which is also in `findings`."""
    rows: tuple[MemberHealth, ...]
    alarms: tuple[Alarm, ...]
    leader: Member | None
    has_quorum: bool
    term: int
    revision: int
    voters: int
    survives: int
    """How many more voters can certainly fail before writes stop; -1 if that is unknown."""
    has_member_list: bool
    """Whether the member list is known. If not, `rows` has one entry per configured endpoint."""
    observation: Observation = field(compare=False, repr=False)
    """The facts that were diagnosed."""

    @property
    def quorum(self) -> int:
        return quorum(self.voters)

    @property
    def severity(self) -> Severity:
        return self.findings[0].severity

    @property
    def problems(self) -> list[Finding]:
        return [finding for finding in self.findings if finding.severity is not Severity.OK]

    @property
    def healthy_count(self) -> int:
        return sum(row.state is State.HEALTHY for row in self.rows)

    @property
    def running_count(self) -> int:
        return sum(row.is_running for row in self.rows)

    @property
    def is_tolerance_known(self) -> bool:
        """Whether `survives` is exact. Members behind a tunnel could add to it."""
        return is_tolerance_known([row for row in self.rows if not row.member.is_learner])

    @property
    def is_quorum_lost(self) -> bool:
        return self.has_finding(FindingId.QUORUM_LOST)

    @property
    def are_writes_waiting(self) -> bool:
        """Whether the cluster has a quorum for reads, but commits no writes."""
        return self.has_finding(FindingId.WRITES_WAITING)

    @property
    def is_corrupt(self) -> bool:
        """Whether the members' data is known to differ, with or without an alarm."""
        return self.has_finding(FindingId.DATA_CORRUPT)

    @property
    def is_leaderless(self) -> bool:
        """Whether members respond but none reports a leader, which includes elections."""
        is_reported = any(reports_no_leader(row.member) for row in self.rows)
        return is_reported and not (self.has_quorum or self.leader)

    @property
    def is_growth_bounded(self) -> bool:
        """Whether early compactions limit the database's size, so that its growth is no problem."""
        if not (self.leader and self.leader.compacts_early and self.leader.status):
            return False
        status = self.leader.status
        return status.db_in_use_bytes < EARLY_COMPACTION_SHARE_MAX * status.db_quota_bytes

    def has_finding(self, finding_id: FindingId) -> bool:
        return any(finding.id == finding_id for finding in self.findings)


def quorum(voters: int) -> int:
    return voters // 2 + 1


def dependable_count(voters: Iterable[MemberHealth]) -> int:
    """Return how many of these voters are dependable and connected to each other."""
    return connected_count([row.member for row in voters if row.is_dependable])


def is_tolerance_known(voters: Sequence[MemberHealth]) -> bool:
    """Whether the number of tolerated failures is the same even if all voters behind a tunnel are
    healthy. That is the case if only a quorum is running, for example."""
    hidden = sum(row.is_behind_tunnel for row in voters)
    return not hidden or sum(row.is_dependable for row in voters) + hidden <= quorum(len(voters))


def is_behind(status: MemberStatus, raft_lag: int) -> bool:
    return status.applied_lag > APPLIED_LAG_MAX or raft_lag > RAFT_LAG_MAX


def reports_no_leader(member: Member) -> bool:
    if member.status:
        return not member.status.leader_id
    return member.cause is Cause.NO_LEADER


def other_errors(status: MemberStatus) -> list[str]:
    return [
        text for text in status.errors if not ALARM_TEXT.search(text) and text != NoLeader.message
    ]


def member_names(rows: Iterable[MemberHealth]) -> str:
    return in_words([row.member.label for row in rows])


def in_words(names: Sequence[str]) -> str:
    """Return a list such as "m1, m2 and m3"."""
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)
