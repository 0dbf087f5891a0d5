"""Decides whether a cluster has a quorum, and how many more members can fail.

Advice that can lose data, such as restoring a backup, is given only if members are confirmed to be
down, or report that they have no leader."""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.admin.health.facts import Observation
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.log_progress import STUCK_SECONDS
from kvserver.admin.health.model import (
    Finding,
    MemberHealth,
    Severity,
    State,
    is_tolerance_known,
    member_names,
    quorum,
    reports_no_leader,
)

ELECTION_SECONDS_MAX = 3.0
"""How long a cluster may be without a leader before that counts as an outage."""


def check_quorum(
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
            f"Writes fail: the WAL of {member_names(stalled)} has stalled, "
            "and too few other members are known to work."
        )
        advice = (
            f"Check the disk and log of {member_names(stalled)}, and start the members that are "
            "down. If a disk is permanently lost, stop its member, then check the cluster again."
        )
        return Finding(FindingId.QUORUM_STALLED, Severity.DANGER, "Writes stalled", summary, advice)
    repairing = member_names(row for row in voters if row.state is State.REPAIRING)
    if observation.has_quorum and repairing and has_member_list and running < quorum(total):
        # A repairing member confirms reads, but acknowledges no write until it has its data.
        summary = f"Writes may wait for the repair of {repairing}, which the quorum needs."
        advice = "Start the members that are down, and keep the others running."
        return Finding(
            FindingId.QUORUM_REPAIRING, Severity.DANGER, "Waiting for a repair", summary, advice
        )
    if observation.has_quorum and (waiting := with_waiting_writes(voters, STUCK_SECONDS)):
        summary = (
            f"Writes at {member_names(waiting)} have waited for {STUCK_SECONDS:.0f} s or more, "
            "and the cluster has committed nothing."
        )
        advice = (
            "Check whether the members' disks hang, and whether packets get lost between the "
            "members, as they do with a firewall or a wrong MTU."
        )
        return Finding(FindingId.WRITES_WAITING, Severity.DANGER, "Writes stalled", summary, advice)
    if observation.has_quorum:
        summary = "The cluster has a quorum."
        if has_member_list and is_tolerance_known(voters):
            summary += f" {_failure_tolerance_text(total, running, spare_voters)}"
        return Finding(FindingId.QUORUM, Severity.OK, "Healthy", summary)
    return _check_unconfirmed_quorum(observation, voters, has_member_list)


def with_waiting_writes(voters: Sequence[MemberHealth], seconds_min: float) -> list[MemberHealth]:
    """Return the voters whose writes have waited for `seconds_min` or longer, if no member has
    committed since."""
    newest = max((row.member.status.raft_index for row in voters if row.member.status), default=0)
    return [
        row
        for row in voters
        if (writes := row.member.waiting_writes)
        and writes.seconds >= seconds_min
        and writes.commit_index >= newest
        and not row.is_cut_off
    ]


def _check_unconfirmed_quorum(
    observation: Observation, voters: Sequence[MemberHealth], has_member_list: bool
) -> Finding:
    """Explain why no member has confirmed a linearizable read."""
    total = len(voters)
    running = sum(row.is_running for row in voters)
    leaderless = [row for row in voters if reports_no_leader(row.member)]
    has_no_leader = bool(leaderless) and not any(
        row.member.status and row.member.status.leader_id for row in voters
    )
    is_lasting = observation.unconfirmed_seconds >= ELECTION_SECONDS_MAX
    down = sum(row.state in (State.DOWN, State.DAMAGED, State.WAITING) for row in voters)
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
        return Finding(FindingId.NO_LEADER, Severity.DANGER, "No leader", summary, advice)
    if has_no_leader:
        summary = "There is no leader at the moment. Writes wait until one is elected."
        return Finding(FindingId.ELECTION, Severity.WARN, "Electing a leader", summary)
    has_running_voter = any(row.is_running for row in voters)
    if has_running_voter or any(member.status for member in observation.members):
        summary = "No member confirmed a linearizable read, so the quorum is unknown."
        if not is_lasting and any(row.member.status for row in voters):
            return Finding(FindingId.ELECTION, Severity.WARN, "Waiting for the leader", summary)
        advice = "If the members accept connections, check their logs, disks and network."
        severity = Severity.DANGER if is_lasting and has_running_voter else Severity.WARN
        return Finding(FindingId.QUORUM_UNKNOWN, severity, "Quorum unknown", summary, advice)
    summary = "No voting member responds. The cluster is down or not reachable from here."
    advice = "Check the endpoints, http or https, the network, and whether the members are running."
    return Finding(FindingId.NO_RESPONSE, Severity.DANGER, "No response", summary, advice)


def _lost_quorum(
    voters: Sequence[MemberHealth], leaderless: Sequence[MemberHealth], has_member_list: bool
) -> Finding:
    missing = member_names(row for row in voters if not row.is_running) or "the other members"
    cause = f"No response from {missing}."
    if leaderless:
        cause = f"There is no leader at {member_names(leaderless)} and no response from {missing}."
    title = "No quorum"
    effect = "Writes fail until a majority of the members is running."
    unknown = [row for row in voters if row.state is State.UNKNOWN]
    if not has_member_list or len(unknown) >= quorum(len(voters)):
        title = "No quorum reachable"
        effect = "Either the quorum is lost, or these members are cut off from a working majority."
    advice = (
        f"Check {missing}: start stopped members, and repair the network to running ones. "
        "Only if a majority is permanently lost, recover the cluster from a remaining member or "
        "restore a backup."
    )
    return Finding(FindingId.QUORUM_LOST, Severity.DANGER, title, f"{cause} {effect}", advice)


def _failure_tolerance_text(voters: int, running: int, spare_voters: int) -> str:
    if voters == 1:
        return "Writes stop if its only member fails."
    if spare_voters == 0:
        return f"Writes may stop if {'another' if running < voters else 'a'} member fails."
    more = " more" if running < voters else ""
    noun = "members" if spare_voters > 1 else "member"
    return f"{spare_voters}{more} {noun} can fail without affecting writes."
