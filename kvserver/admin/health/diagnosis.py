"""Diagnoses a cluster's health from observed member statuses. It does no I/O, and is used by `kvctl
doctor`, the console and the Kubernetes operator.

`diagnose` returns the state of each member (its "row") and a list of findings. A finding is the
result of one check, such as "m2 is down", with a severity and advice.

A member that this client can't reach may still be running. It counts as down only if other members
or its supervisor, such as Kubernetes, confirm that. Advice that can lose data, such as restoring a
backup, is given only if members are confirmed to be down, or report that they have no leader."""

from __future__ import annotations

import math
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import NamedTuple

from kvserver.admin.health.facts import Cause, Member, MemberStatus, Observation, Server
from kvserver.admin.health.links import connected_count, cut_links, is_connected
from kvserver.errors import DISK_STALLED, NoLeader
from kvserver.limits import CERTIFICATE_DAYS_MIN, FLUSH_SECONDS_WARN
from kvserver.platform.clock import utc

ELECTION_SECONDS_MAX = 3.0
"""How long a cluster may be without a leader before that counts as an outage."""
APPLIED_LAG_MAX = 1_000
"""How many committed Raft entries a member may have unapplied before that is reported."""
RAFT_LAG_MAX = 5_000
"""How far a member's Raft commit index may trail the others before that is reported."""
QUOTA_SHARE_MAX = 0.8
EARLY_COMPACTION_SHARE_MAX = 0.7
"""While early compactions work, they keep the pages in use below this share of the quota."""
FREE_SHARE_MAX = 0.5
FREE_BYTES_MIN = 100_000_000
"""The amount of free space in a database from which defragmentation is worthwhile."""
SKEW_SECONDS_MAX = 2.0
"""The largest clock difference that isn't reported. It exceeds one second because members report
their time in whole seconds."""
DAY_SECONDS = 86_400
SLOW_SECONDS = {"fsync": 0.032, "commit": 0.064, "network": 0.1024}
"""A latency counts as slow if its 99th percentile stays above this limit. The charts and the
Prometheus rules use the same limits. The numbers are bounds of histogram buckets, because between
two bounds, a percentile is only an estimate. The limit for the network grows with the members'
election timeout."""
HANGING_COMMIT_SECONDS = 10.0
ROUND_TRIPS_PER_ELECTION_TIMEOUT = 10
HEARTBEATS_PER_ELECTION_TIMEOUT = 10
SLOW_WRITE_FINDINGS = frozenset({"slow-fsync", "slow-commit", "commit-hangs"})
DISK_ACTIONS = {"fsync": "Writing the log to disk", "commit": "Committing to the database"}
DISK_ADVICE = "Check whether its disk is slow or shared, or whether it lacks processor time."
"""A member's timings of its disk include the time for which it waits for a processor."""
ALARM_TEXT = re.compile(r"(?:memberID:\s*(?P<member_id>\d+)\s+)?alarm:\s*(?P<kind>\w+)")
"""Matches an alarm's text. etcd omits the member ID if it doesn't know which member differs."""
DIFFERENT_DATA_ADVICE = (
    "Look at what differs before you trust the majority, because a single member can be the intact "
    "one. If the majority has the right data, replace the others. Otherwise, restore the cluster "
    "from a snapshot of the intact member."
)
COMPACT_COMMAND = "kvctl compaction --physical --command-timeout=1h"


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
    UNREACHABLE = "unreachable"
    """The member is running, but this client can't reach it."""
    REJECTED = "not authenticated"
    UNKNOWN = "not responding"


CRITICAL_STATES = {State.NO_LEADER, State.NOSPACE, State.CORRUPT, State.DOWN, State.DAMAGED}
REPAIR_STATES = {Cause.DAMAGED: State.DAMAGED, Cause.REPAIRING: State.REPAIRING}


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one cluster health check. Programs rely on `id`; the texts may change."""

    id: str
    severity: Severity
    title: str
    summary: str
    advice: str = ""
    command: str = ""
    member_id: int = 0
    about: tuple[str, ...] = ()
    """The names of the affected members. Empty if the finding is about the whole cluster."""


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
        return self.is_usable and self.has_caught_up and not _reports_no_leader(self.member)

    @property
    def has_caught_up(self) -> bool:
        status = self.member.status
        return status is not None and not (self.is_stuck or _is_behind(status, self.raft_lag))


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
    def is_quorum_lost(self) -> bool:
        return self.has_finding("quorum-lost")

    @property
    def is_corrupt(self) -> bool:
        """Whether the members' data is known to differ, with or without an alarm."""
        return self.has_finding("data-corrupt")

    @property
    def is_leaderless(self) -> bool:
        """Whether members respond but none reports a leader, which includes elections."""
        is_reported = any(_reports_no_leader(row.member) for row in self.rows)
        return is_reported and not (self.has_quorum or self.leader)

    @property
    def is_growth_bounded(self) -> bool:
        """Whether early compactions limit the database's size, so that its growth is no problem."""
        if not (self.leader and self.leader.compacts_early and self.leader.status):
            return False
        status = self.leader.status
        return status.db_in_use_bytes < EARLY_COMPACTION_SHARE_MAX * status.db_quota_bytes

    def has_finding(self, finding_id: str) -> bool:
        return any(finding.id == finding_id for finding in self.findings)


def quorum(voters: int) -> int:
    return voters // 2 + 1


def dependable_count(voters: Iterable[MemberHealth]) -> int:
    """Return how many of these voters are dependable and connected to each other."""
    return connected_count([row.member for row in voters if row.is_dependable])


def diagnose(observation: Observation) -> Health:
    """Derive the state of each member and the findings from an observation."""
    members = observation.members
    statuses = [member.status for member in members if member.status]
    leader = _find_leader(members, statuses)
    alarms = _find_alarms(members, statuses)
    rows = tuple(_member_health(member, observation, leader, alarms) for member in members)
    voters = [row for row in rows if not row.member.is_learner]
    spare_voters = max(0, dependable_count(voters) - quorum(len(voters)))
    has_member_list = all(member.peer_urls for member in members)
    quorum_finding = _check_quorum(observation, voters, spare_voters, has_member_list)
    findings = [
        *_check_endpoints(observation),
        quorum_finding,
        *_check_alarms(alarms, statuses),
        *_check_members_without_status(observation, rows),
        *_check_links(observation, voters),
        *_check_new_connections(rows),
        *_check_disks(members),
        *_check_certificates(observation),
        *_check_repairs(observation),
        *_check_space(rows, alarms),
        *_check_history(observation),
        *_check_raft(observation, rows, leader),
        *_check_memory(members),
        *_check_hanging_commits(members, leader),
        *_check_disk_latencies(members),
        *_check_round_trips(members),
        *_check_clocks(members),
        *_check_versions(members),
    ]
    # Within its severity, "quorum-unknown" comes last, because the other findings explain it.
    findings.sort(key=lambda finding: (-finding.severity, finding.id == "quorum-unknown"))
    return Health(
        findings=tuple(findings),
        quorum_finding=quorum_finding,
        rows=rows,
        alarms=alarms,
        leader=leader,
        has_quorum=observation.has_quorum,
        term=max((status.raft_term for status in statuses), default=0),
        revision=max((status.revision for status in statuses), default=0),
        voters=len(voters),
        survives=spare_voters if observation.has_quorum and has_member_list else -1,
        has_member_list=has_member_list,
    )


# Members


def _find_leader(members: Sequence[Member], statuses: Sequence[MemberStatus]) -> Member | None:
    """Return the leader that most members report. Only members in the highest Raft term count."""
    with_leader = [status for status in statuses if status.leader_id]
    if not with_leader:
        return None
    newest_term = max(status.raft_term for status in with_leader)
    votes = Counter(status.leader_id for status in with_leader if status.raft_term == newest_term)
    [(leader_id, _)] = votes.most_common(1)
    return next((member for member in members if member.id == leader_id), None)


def _find_alarms(members: Sequence[Member], statuses: Sequence[MemberStatus]) -> tuple[Alarm, ...]:
    """Return the active alarms, from the members that have applied the most entries."""
    names = {member.id: member.label for member in members} | {0: "the cluster"}
    newest = max((status.applied_index for status in statuses), default=0)
    alarms: set[tuple[str, int]] = set()
    for status in statuses:
        if status.applied_index != newest:
            continue
        for text in status.errors:
            if match := ALARM_TEXT.search(text):
                alarms.add((match["kind"], int(match["member_id"] or 0)))
    return tuple(Alarm(kind, id_, names.get(id_, f"{id_:x}")) for kind, id_ in sorted(alarms))


def _member_health(
    member: Member, observation: Observation, leader: Member | None, alarms: Sequence[Alarm]
) -> MemberHealth:
    status = member.status
    is_leader = member is leader
    is_cut_off = observation.has_quorum and _lacks_leader(member, observation, leader)
    if status is None:
        state = _state_without_status(member, observation, leader)
        return MemberHealth(member, state, is_leader, is_cut_off=is_cut_off)
    newest = max(other.status.raft_index for other in observation.members if other.status)
    raft_lag = newest - status.raft_index
    own_alarms = {alarm.kind for alarm in alarms if alarm.member_id == member.id}
    notes = _other_errors(status)
    is_near_quota = _is_near_quota(status.db_size_bytes, status.db_quota_bytes)
    if is_near_quota:
        percent = 100 * status.db_size_bytes // status.db_quota_bytes
        notes.append(f"database at {percent} % of its quota")
    is_stuck = member.id in observation.stuck_ids
    # The member gets the first state that applies.
    states = {
        State.NOSPACE: "NOSPACE" in own_alarms,
        State.NO_LEADER: is_cut_off or not status.leader_id,
        State.BEHIND: is_stuck or _is_behind(status, raft_lag),
        State.CORRUPT: any(alarm.kind == "CORRUPT" for alarm in alarms),
        State.NEAR_QUOTA: is_near_quota,
        State.ERRORS: bool(notes),
    }
    state = next((state for state, applies in states.items() if applies), State.HEALTHY)
    return MemberHealth(member, state, is_leader, raft_lag, tuple(notes), is_cut_off, is_stuck)


def _lacks_leader(member: Member, observation: Observation, leader: Member | None) -> bool:
    """Whether the member has no leader. A learner never starts an election, so it keeps reporting
    its old leader after losing the connection. So a learner's peer connections are checked too."""
    can_trust_peer_metrics = bool(member.status and leader and leader.status and observation.peers)
    is_disconnected = can_trust_peer_metrics and not observation.peers.get(member.id)
    return _reports_no_leader(member) or (member.is_learner and is_disconnected)


def _state_without_status(member: Member, observation: Observation, leader: Member | None) -> State:
    """Determine the state of a member that has returned no status."""
    peers = observation.peers
    has_quorum = observation.has_quorum
    if member.cause is Cause.NO_LEADER:
        return State.NO_LEADER
    if member.cause in REPAIR_STATES:
        return REPAIR_STATES[member.cause]
    if member.cause in (Cause.CREDENTIALS, Cause.CERTIFICATE):
        return State.REJECTED
    if peers.get(member.id):
        return State.UNREACHABLE
    if member.peer_urls and not member.is_started:
        return State.NOT_STARTED
    voters = [other for other in observation.members if not other.is_learner]
    majority = quorum(len(voters))
    # No peer reports a connection to this member. That shows that the member is down only if the
    # leader or a majority has responded. A minority may itself be cut off, and a follower may have
    # lost only its own connection.
    responding_voters = [other for other in voters if other.status]
    can_trust_peer_metrics = leader in responding_voters or len(responding_voters) >= majority
    is_majority_connected = sum(peers.get(other.id, False) for other in voters) >= majority
    peers_confirm_down = bool(member.id) and can_trust_peer_metrics and is_majority_connected
    if member.cause is Cause.NOT_READY or peers_confirm_down:
        return State.DOWN
    is_required_voter = bool(member.id) and member in voters and len(voters) <= 2
    if has_quorum and (member is leader or is_required_voter):
        return State.UNREACHABLE  # it must be running, or there would be no quorum
    return State.UNKNOWN


def _is_behind(status: MemberStatus, raft_lag: int) -> bool:
    return status.applied_lag > APPLIED_LAG_MAX or raft_lag > RAFT_LAG_MAX


def _is_near_quota(size_bytes: int, quota_bytes: int) -> bool:
    return 0 < QUOTA_SHARE_MAX * quota_bytes < size_bytes


def is_defragmenting_enough(in_use_bytes: int, quota_bytes: int) -> bool:
    """Whether defragmenting is certain to bring a database well below its quota.

    If the result is false, defragmenting may still be enough. It also merges half-empty pages, so
    the database can become smaller than `in_use_bytes`."""
    return quota_bytes != 0 and not _is_near_quota(in_use_bytes, quota_bytes)


def _other_errors(status: MemberStatus) -> list[str]:
    return [
        text for text in status.errors if not ALARM_TEXT.search(text) and text != NoLeader.message
    ]


# Findings


def _check_quorum(
    observation: Observation,
    voters: Sequence[MemberHealth],
    spare_voters: int,
    has_member_list: bool,
) -> Finding:
    total = len(voters)
    running = sum(row.is_running for row in voters)
    stalled = [row for row in voters if row.is_stalled]
    if stalled and has_member_list and running - len(stalled) < quorum(total):
        summary = (
            f"Writes fail: the log of {_names(stalled)} has stalled, "
            "and too few other members are known to work."
        )
        advice = (
            f"Check the disk and log of {_names(stalled)}, and start the members that are down. "
            "If a disk is permanently lost, stop its member, then check the cluster again."
        )
        return Finding("quorum-stalled", Severity.DANGER, "Writes stalled", summary, advice)
    repairing = _names(row for row in voters if row.state is State.REPAIRING)
    if observation.has_quorum and repairing and has_member_list and running < quorum(total):
        # A repairing member confirms reads, but acknowledges no write until it has its data.
        summary = f"Writes may wait for the repair of {repairing}, which the quorum needs."
        advice = "Start the members that are down, and keep the others running."
        return Finding("quorum-repairing", Severity.DANGER, "Waiting for a repair", summary, advice)
    if observation.has_quorum:
        tolerance = (
            f" {_failure_tolerance_text(total, running, spare_voters)}" if has_member_list else ""
        )
        return Finding("quorum", Severity.OK, "Healthy", f"The cluster has a quorum.{tolerance}")
    return _check_unconfirmed_quorum(observation, voters, has_member_list)


def _check_unconfirmed_quorum(
    observation: Observation, voters: Sequence[MemberHealth], has_member_list: bool
) -> Finding:
    """Explain why no member has confirmed a linearizable read."""
    total = len(voters)
    running = sum(row.is_running for row in voters)
    leaderless = [row for row in voters if _reports_no_leader(row.member)]
    has_no_leader = bool(leaderless) and not any(
        row.member.status and row.member.status.leader_id for row in voters
    )
    is_lasting = observation.unconfirmed_seconds >= ELECTION_SECONDS_MAX
    down = sum(row.state in (State.DOWN, State.DAMAGED) for row in voters)
    is_majority_down = total - down < quorum(total)
    if not has_member_list:
        # Estimate the number of voters from the metrics. Assume at least two, because a single
        # voter would always have a leader.
        total = max(total, len(observation.peers), 2)
        running = max(running, sum(observation.peers.values()))
    is_minority_left = has_no_leader and is_lasting and running < quorum(total)
    if (voters and is_majority_down) or is_minority_left:
        return _lost_quorum(voters, leaderless, has_member_list)
    if has_no_leader and is_lasting:
        summary = (
            "A majority of the members is running, but no leader has been elected. Writes fail."
        )
        advice = "Check their logs to find out why they can't reach each other."
        return Finding("no-leader", Severity.DANGER, "No leader", summary, advice)
    if has_no_leader:
        summary = "There is no leader at the moment. Writes wait until one is elected."
        return Finding("election", Severity.WARN, "Electing a leader", summary)
    has_running_voter = any(row.is_running for row in voters)
    if has_running_voter or any(member.status for member in observation.members):
        summary = "No member confirmed a linearizable read, so the quorum is unknown."
        if not is_lasting and any(row.member.status for row in voters):
            return Finding("election", Severity.WARN, "Waiting for the leader", summary)
        advice = "If the members accept connections, check their logs, disks and network."
        severity = Severity.DANGER if is_lasting and has_running_voter else Severity.WARN
        return Finding("quorum-unknown", severity, "Quorum unknown", summary, advice)
    summary = "No voting member responds. The cluster is down or not reachable from here."
    advice = "Check the endpoints, http or https, the network, and whether the members are running."
    return Finding("no-response", Severity.DANGER, "No response", summary, advice)


def _lost_quorum(
    voters: Sequence[MemberHealth], leaderless: Sequence[MemberHealth], has_member_list: bool
) -> Finding:
    missing = _names(row for row in voters if not row.is_running) or "the other members"
    cause = f"No response from {missing}."
    if leaderless:
        cause = f"There is no leader at {_names(leaderless)} and no response from {missing}."
    title = "No quorum"
    effect = "Writes fail until a majority of the members is running."
    unknown = [row for row in voters if row.state is State.UNKNOWN]
    if not has_member_list or len(unknown) >= quorum(len(voters)):
        title = "No quorum reachable"
        effect = "Either the quorum is lost, or these members are cut off from a working majority."
    advice = (
        f"Check {missing}: start stopped members, and repair the network to running ones. "
        "Only if a majority is permanently lost, continue with the data of a remaining member or "
        "restore a backup."
    )
    return Finding("quorum-lost", Severity.DANGER, title, f"{cause} {effect}", advice)


def _reports_no_leader(member: Member) -> bool:
    if member.status:
        return not member.status.leader_id
    return member.cause is Cause.NO_LEADER


def _failure_tolerance_text(voters: int, running: int, spare_voters: int) -> str:
    if voters == 1:
        return "Writes stop if its only member fails."
    if spare_voters == 0:
        return f"Writes may stop if {'another' if running < voters else 'a'} member fails."
    more = " more" if running < voters else ""
    noun = "members" if spare_voters > 1 else "member"
    return f"{spare_voters}{more} {noun} can fail without affecting writes."


def _check_alarms(alarms: Sequence[Alarm], statuses: Sequence[MemberStatus]) -> Iterator[Finding]:
    if any(alarm.kind == "CORRUPT" for alarm in alarms):
        yield Finding(
            "data-corrupt",
            Severity.DANGER,
            "Data corrupt",
            "CORRUPT alarm: the members' data differs, and writes are rejected.",
            f"Compare the hashes; the alarm may name an intact member. {DIFFERENT_DATA_ADVICE} "
            "Then compare again, and disarm the alarm.",
            "kvctl endpoint hashkv --cluster",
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
            advice = "Defragment, and disarm the alarm. That makes enough room, and loses nothing."
        else:
            revision = max(status.revision for status in statuses)
            advice = (
                "Defragment, and disarm the alarm. That loses nothing. If the alarm returns, "
                f"discard the history with `{COMPACT_COMMAND} {revision}`, and repeat both steps. "
                "If it still returns, delete keys or raise --quota-backend-bytes."
            )
        yield Finding("database-full", Severity.DANGER, "Database full", summary, advice, command)
    if statuses and not alarms:
        yield Finding("alarms", Severity.OK, "No alarms", "No alarms.")


class FindingTemplate(NamedTuple):
    """The texts of a finding. `{be}` becomes "is" or "are", and `{them}` becomes "it" or "them"."""

    id: str
    title: str
    summary: str
    advice: str


NO_STATUS_FINDINGS: dict[State | Cause, FindingTemplate] = {
    Cause.CREDENTIALS: FindingTemplate(
        "credentials-rejected",
        "Credentials rejected",
        "Signing in to {names} failed",
        "Check the user name and password.",
    ),
    Cause.CERTIFICATE: FindingTemplate(
        "certificate-rejected",
        "Certificate rejected",
        "The TLS handshake with {names} failed",
        "Check the CA certificate, the server name, the client certificate, and the expiry date "
        "and key type of the member's certificate.",
    ),
    State.DOWN: FindingTemplate(
        "member-down",
        "{names} {be} down",
        "{names} {be} down",
        "Start {them} again. If that fails, the end of the log says why.",
    ),
    State.DAMAGED: FindingTemplate(
        "member-damaged",
        "{names} {be} damaged",
        "{names} {be} damaged",
        "A repair needs a quorum of the other members. See the damaged member's log for details.",
    ),
    State.REPAIRING: FindingTemplate(
        "member-repairing",
        "{names} {be} repairing",
        "{names} {be} getting a new copy of the data",
        "Keep the other members running until that is finished.",
    ),
    State.NOT_STARTED: FindingTemplate(
        "member-not-started",
        "Member not started",
        "Member {names} was added and has not started",
        "Start {them}.",
    ),
    State.UNKNOWN: FindingTemplate(
        "member-unknown",
        "No response from {names}",
        "{names} {be} down or not reachable from here",
        "Check {them} from another machine.",
    ),
    State.UNREACHABLE: FindingTemplate(
        "member-unreachable",
        "Can't reach {names}",
        "{names} {be} running, but not reachable from here",
        "This is expected behind a tunnel. Otherwise check --advertise-client-urls and firewalls. "
        "A member that is starting or catching up says so in its log.",
    ),
}
"""The findings for members that return no status, by their state or by the cause."""


def _check_members_without_status(
    observation: Observation, rows: Sequence[MemberHealth]
) -> Iterator[Finding]:
    for key, template in NO_STATUS_FINDINGS.items():
        group = [row for row in rows if key in (row.state, row.member.cause)]
        if not group:
            continue
        words = {
            "names": _names(group),
            "be": "is" if len(group) == 1 else "are",
            "them": "it" if len(group) == 1 else "them",
        }
        title = template.title.format_map(words)
        summary = template.summary.format_map(words)
        advice = template.advice.format_map(words)
        if reasons := sorted({row.member.failure for row in group if row.member.failure}):
            summary += f" ({'; '.join(reasons)})"
        first = group[0].member
        command = ""
        if observation.has_quorum and observation.peers and key in (State.DOWN, State.NOT_STARTED):
            advice += " Remove or replace a member only if it is permanently lost."
            if key is State.NOT_STARTED:
                command = f"kvctl member remove {first.hex_id}"
        about = tuple(row.member.label for row in group)
        yield Finding(
            template.id, Severity.WARN, title, f"{summary}.", advice, command, first.id, about
        )
    if observation.list_failure and any(row.member.status for row in rows):
        summary = f"The member list could not be read ({observation.list_failure})."
        advice = "Use the endpoint of a voting member."
        yield Finding("member-list-failed", Severity.WARN, "No member list", summary, advice)


def _check_endpoints(observation: Observation) -> Iterator[Finding]:
    if observation.foreign_endpoints:
        is_cluster_silent = not any(
            _reports_no_leader(member) or member.status for member in observation.members
        )
        yield Finding(
            "other-cluster",
            Severity.DANGER if is_cluster_silent else Severity.WARN,
            "Another cluster responds",
            f"The cluster at {', '.join(observation.foreign_endpoints)} doesn't have the ID "
            f"{observation.cluster_id:x}. Did you restore it?",
            "If not, applications that use this address "
            "reach the wrong data: stop that server, or remove the address from their endpoints.",
        )


def _check_links(observation: Observation, voters: Sequence[MemberHealth]) -> Iterator[Finding]:
    """Report running voters that aren't connected. A member that is cut off from all others already
    has a finding, and during an election, members may just be starting."""
    if not observation.has_quorum and observation.unconfirmed_seconds < ELECTION_SECONDS_MAX:
        return
    members = [row.member for row in voters if row.member.connected_peers or not row.is_cut_off]
    for one, other in cut_links(members):
        yield Finding(
            "members-not-connected",
            Severity.WARN,
            "Members not connected",
            f"{one.label} and {other.label} are running, but aren't connected to each other.",
            "Check the firewall, DNS and peer certificates between them before you stop another "
            "member. Their logs have the reason.",
            about=(one.label, other.label),
        )


def _check_new_connections(rows: Sequence[MemberHealth]) -> Iterator[Finding]:
    running = [row.member for row in rows if row.is_running]
    for member in running:
        peers = [
            peer.label
            for peer in running
            if peer.id in member.failing_peers and is_connected(member, peer)
        ]
        if peers:
            yield Finding(
                "new-connections-fail",
                Severity.WARN,
                "New connections fail",
                f"{member.label} can't open new connections to {_listed(peers)}.",
                "After a restart, a member may be unable to rejoin. Check the firewall, DNS and "
                f"peer certificates. For the reason, search the log of {member.label} for "
                f'"prober", and that of {peers[0]} for "rejected connection".',
                member_id=member.id,
                about=(member.label,),
            )


def _check_disks(members: Sequence[Member]) -> Iterator[Finding]:
    for member in members:
        for disk in member.full_disks:
            yield Finding(
                "disk-almost-full",
                Severity.WARN,
                "Disk almost full",
                f"The {'log' if disk.is_log_disk else 'data'} disk of {member.label} has "
                f"{_mebibytes(disk.free_bytes)} free, but needs {_mebibytes(disk.needed_bytes)}.",
                "Delete other programs' files, or enlarge the disk. A member stops when its disk "
                "is full.",
                member_id=member.id,
                about=(member.label,),
            )


def _check_certificates(observation: Observation) -> Iterator[Finding]:
    """Report when each endpoint's certificate expires. The members' other certificates are reported
    only if they have expired or expire soon."""
    # The expiry times. Each key is the text that follows "The certificate" in the summary.
    ends = {f"of {endpoint}": end for endpoint, end in observation.certificate_ends.items()}
    soon = observation.wall_seconds + CERTIFICATE_DAYS_MIN * DAY_SECONDS
    for member in observation.members:
        seen = observation.certificate_ends.get(member.reached_at)
        for flag, end in member.certificate_ends.items():
            is_listed = flag == "cert-file" and end == seen
            if end < soon and not is_listed:
                ends[f"in --{flag} of {member.label}"] = end
    for place in sorted(ends, key=lambda place: ends[place]):
        end = ends[place]
        days = int((end - observation.wall_seconds) // DAY_SECONDS)
        verb = "expired" if days < 0 else "expires"
        summary = f"The certificate {place} {verb} on {utc(end):%Y-%m-%d}."
        advice = "Renew it. Members read the files again for new connections."
        if days < 0:
            title = "Certificate expired"
            yield Finding("certificate-expired", Severity.DANGER, title, summary, advice)
        elif days < CERTIFICATE_DAYS_MIN:
            unit = "day" if days == 1 else "days"
            when = f"in {days} {unit}" if days else "today"
            title = f"Certificate expires {when}"
            yield Finding("certificate-expiring", Severity.WARN, title, summary, advice)
        else:
            yield Finding("certificate", Severity.OK, "Certificate valid", summary)


def _check_repairs(observation: Observation) -> Iterator[Finding]:
    for member in observation.members:
        if member.last_repair is None:
            continue
        part, repaired_at = member.last_repair
        if observation.wall_seconds - repaired_at < DAY_SECONDS:
            yield Finding(
                "member-repaired",
                Severity.WARN,
                "Member repaired",
                f"The {part} of {member.label} was damaged. The member replaced its data with a "
                f"copy from the others at {utc(repaired_at):%Y-%m-%d %H:%M} UTC.",
                "Check its disk. Its log says what was damaged and where the old files are kept.",
                member_id=member.id,
                about=(member.label,),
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
    if _is_near_quota(size_bytes, quota_bytes):
        summary = f"{name} has used {100 * size_bytes // quota_bytes} % of its quota; {free}."
        if not is_defragmenting_enough(in_use_bytes, quota_bytes):
            advice += (
                " If it stays almost full, raise --quota-backend-bytes, or discard the history "
                f"with `{COMPACT_COMMAND} {revision}` and defragment again."
            )
        yield Finding("near-quota", Severity.WARN, "Database almost full", summary, advice, command)
    elif is_fragmented and free_bytes > FREE_BYTES_MIN:
        summary = f"The database of {name} is fragmented; {free}."
        yield Finding("fragmented", Severity.WARN, "Database fragmented", summary, advice, command)


def _check_space(rows: Sequence[MemberHealth], alarms: Sequence[Alarm]) -> list[Finding]:
    if any(alarm.kind == "NOSPACE" for alarm in alarms):
        return []  # the alarm's finding covers all members
    findings: list[Finding] = []
    statuses = [(row.member, row.member.status) for row in rows if row.member.status]
    for member, status in statuses:
        sizes = status.db_size_bytes, status.db_in_use_bytes, status.db_quota_bytes
        findings += check_database(member.label, *sizes, member.reached_at, status.revision)
    if statuses and not findings:
        largest = _mebibytes(max(status.db_size_bytes for _, status in statuses))
        return [Finding("space", Severity.OK, "Space", f"The largest database is {largest}.")]
    return findings


def _check_history(observation: Observation) -> Iterator[Finding]:
    compacted_at = max((member.early_compaction_time for member in observation.members), default=0)
    if compacted_at and observation.wall_seconds - compacted_at < DAY_SECONDS:
        summary = (
            "The quota has shortened the history: old versions were compacted early, most recently "
            f"at {utc(compacted_at):%Y-%m-%d %H:%M} UTC."
        )
        advice = "To keep more history, raise --quota-backend-bytes."
        yield Finding("history-shortened", Severity.OK, "History shortened", summary, advice)


def _check_raft(
    observation: Observation, rows: Sequence[MemberHealth], leader: Member | None
) -> Iterator[Finding]:
    read_log = "Check its log for the cause."
    for row in rows:
        name = row.member.label
        status = row.member.status
        if row.is_cut_off:
            summary = f"{name} has no leader, although the cluster has a quorum."
            yield Finding(
                "member-cut-off",
                Severity.WARN,
                f"{name}: no leader",
                summary,
                read_log,
                about=(name,),
            )
        if status and not row.has_caught_up:
            summary = f"{name} is {row.raft_lag + status.applied_lag} entries behind."
            advice = "Compare its disk and CPU load with those of the other members."
            if row.is_stuck:
                summary += " Its log has stopped."
                advice = "Unless it is receiving a snapshot, check whether its disk hangs."
            title = f"{name} is behind"
            yield Finding(
                "member-behind", Severity.WARN, title, summary, advice, "kvctl top", about=(name,)
            )
        if status and (errors := _other_errors(status)):
            summary = f"{name} reports: {', '.join(errors)}."
            severity = Severity.WARN
            advice = read_log
            if DISK_STALLED in errors:
                severity = Severity.DANGER
                advice = "Writes sent to this member fail. Check its disk."
            yield Finding(
                "member-errors", severity, f"{name}: errors", summary, advice, about=(name,)
            )
    leader_ids = {row.member.status.leader_id for row in rows if row.member.status} - {0}
    if len(leader_ids) > 1:
        summary = "The members report different leaders."
        advice = "This is normal during an election. If it lasts, compare their terms."
        command = "kvctl endpoint status --cluster -w table"
        yield Finding("leaders-differ", Severity.WARN, "Leaders differ", summary, advice, command)
    elif leader and observation.has_quorum:
        yield Finding("leader", Severity.OK, "Leader", f"The leader is {leader.label}.")


def _check_memory(members: Sequence[Member]) -> Iterator[Finding]:
    for member in members:
        if member.memory_shortage is not None:
            seconds, address = member.memory_shortage
            yield Finding(
                "memory-short",
                Severity.WARN,
                f"{member.label}: calls wait for memory",
                f"Calls to {member.label} have been waiting for memory for {seconds:.0f} s. "
                f"The client at {address or 'a Unix socket'} holds the most memory.",
                "Check that client and its network, or raise --memory-budget-bytes.",
                f"kvctl clients list --endpoints={shlex.quote(member.reached_at)}",
                about=(member.label,),
            )


def _check_hanging_commits(members: Sequence[Member], leader: Member | None) -> Iterator[Finding]:
    for member in members:
        if member.commit_age_seconds > HANGING_COMMIT_SECONDS:
            advice = DISK_ADVICE
            if member is leader and len(members) > 1:
                advice += (
                    " It is the leader, so all writes stop unless the commit ends soon. "
                    "`kvctl move-leader` lets another member take over."
                )
            yield Finding(
                "commit-hangs",
                Severity.WARN,
                f"{member.label}: commit hangs",
                _running_commit_text(member),
                advice,
                member_id=member.id,
                about=(member.label,),
            )


def _running_commit_text(member: Member) -> str:
    seconds = member.commit_age_seconds
    return f"A database commit of {member.label} has taken {seconds:.1f} s or more."


def _check_disk_latencies(members: Sequence[Member]) -> Iterator[Finding]:
    """Report slow writes, beginning with the member that is furthest over a limit."""

    def excess(member: Member) -> float:
        ratios = [member.p99_seconds.get(name, 0.0) / SLOW_SECONDS[name] for name in DISK_ACTIONS]
        return max(*ratios, member.commit_age_seconds / SLOW_SECONDS["commit"])

    for member in sorted(members, key=excess, reverse=True):
        for name, action in DISK_ACTIONS.items():
            seconds = member.p99_seconds.get(name, 0.0)
            if name == "commit" and member.commit_age_seconds > HANGING_COMMIT_SECONDS:
                continue  # reported as "commit-hangs"
            if name == "commit" and member.commit_age_seconds > FLUSH_SECONDS_WARN:
                summary = _running_commit_text(member)
            elif seconds > SLOW_SECONDS[name]:
                summary = f"{action} takes {member.label} up to {seconds * 1000:.0f} ms (p99)."
            else:
                continue
            yield Finding(
                f"slow-{name}",
                Severity.WARN,
                f"{member.label} writes slowly",
                summary,
                DISK_ADVICE,
                member_id=member.id,
                about=(member.label,),
            )


def _check_round_trips(members: Sequence[Member]) -> Iterator[Finding]:
    """Report round trips that are too long for the election timeout, beginning with the longest.

    A member that reports its timeout is judged by the shortest one in the cluster, because any
    member can start an election. For an etcd member, the default is assumed."""
    timeouts = [each.election_timeout_seconds for each in members if each.election_timeout_seconds]
    longest_seconds = _bucket_bound(max((m.peer_round_trip_seconds for m in members), default=0))
    timeout_ms = 1000 * math.ceil(ROUND_TRIPS_PER_ELECTION_TIMEOUT * longest_seconds)
    heartbeat_ms = timeout_ms // HEARTBEATS_PER_ELECTION_TIMEOUT
    flags = f"--heartbeat-interval={heartbeat_ms} and --election-timeout={timeout_ms}"
    for member in sorted(members, key=lambda member: -member.peer_round_trip_seconds):
        if member.election_timeout_seconds:
            limit_seconds = _bucket_bound(min(timeouts) / ROUND_TRIPS_PER_ELECTION_TIMEOUT)
            remedy = f"set {flags} on all members."
        else:
            limit_seconds = SLOW_SECONDS["network"]
            remedy = f"all members need {flags}. etcd doesn't report them, so this warning stays."
        if member.peer_round_trip_seconds > limit_seconds:
            bound_ms = 1000 * _bucket_bound(member.peer_round_trip_seconds)
            yield Finding(
                "slow-network",
                Severity.WARN,
                f"{member.label} has slow round trips",
                f"Round trips from {member.label} to other members take {bound_ms / 2:.0f} to "
                f"{bound_ms:.0f} ms.",
                "Check the network and the members' processor load. If the distance explains it, "
                + remedy,
                member_id=member.id,
                about=(member.label,),
            )


def _bucket_bound(seconds: float) -> float:
    """Round up to a bound of the histogram of round trips, at least to the default limit. Each
    bound is twice the previous one."""
    bound = SLOW_SECONDS["network"]
    while bound < seconds:
        bound *= 2
    return bound


def _check_clocks(members: Sequence[Member]) -> Iterator[Finding]:
    offsets = {
        member.label: member.clock_offset_seconds
        for member in members
        if member.clock_offset_seconds is not None
    }
    if offsets and max(offsets.values()) - min(offsets.values()) > SKEW_SECONDS_MAX:
        listed = ", ".join(f"{name} {seconds:+.0f} s" for name, seconds in offsets.items())
        summary = f"The members' clocks differ: {listed}."
        advice = "Run an NTP client on every machine."
        yield Finding("clocks-differ", Severity.WARN, "Clocks differ", summary, advice)
    elif offsets:
        yield Finding("clocks", Severity.OK, "Clocks", "The members' clocks agree.")


def _check_versions(members: Sequence[Member]) -> Iterator[Finding]:
    statuses = [member.status for member in members if member.status]
    versions = {status.version for status in statuses}
    if len(versions) > 1:
        summary = f"The members run different versions: {_programs(members)}"
        if {status.server for status in statuses} >= {Server.KEYDECK, Server.ETCD}:
            advice = (
                "This is expected during a move from etcd. Keep one etcd member until you are "
                "sure that you won't go back. When the last etcd member is gone, the cluster's "
                "version rises, and going back is harder."
            )
        else:
            advice = (
                "Finish the upgrade or downgrade. Upgrading the last old member raises the "
                "cluster's version."
            )
        yield Finding("versions-differ", Severity.WARN, "Versions differ", summary, advice)
    elif versions:
        yield Finding("versions", Severity.OK, "Versions", _programs(members))


def _programs(members: Sequence[Member]) -> str:
    """Return a sentence such as "m1 and m2 run Keydeck 0.1.0, m3 runs etcd 3.7.5."."""
    groups: dict[str, list[str]] = {}
    for member in members:
        if status := member.status:
            program = f"{status.server or 'version'} {status.keydeck_version or status.version}"
            groups.setdefault(program, []).append(member.label)
    parts = [
        f"{_listed(names)} {'runs' if len(names) == 1 else 'run'} {program}"
        for program, names in groups.items()
    ]
    return f"{', '.join(parts)}."


def _names(rows: Iterable[MemberHealth]) -> str:
    return _listed([row.member.label for row in rows])


def _listed(names: Sequence[str]) -> str:
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def _mebibytes(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:,.1f} MiB"
