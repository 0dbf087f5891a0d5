"""Diagnoses a cluster's health from observed member statuses. It does no I/O, and is used by `kvctl
doctor`, the console and the Kubernetes operator.

`diagnose` determines the state of each member, and then runs the checks of the `*_checks` modules.

A member that this client can't reach may still be running. It counts as down only if other members
or its supervisor, such as Kubernetes, confirm that."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from kvserver.admin.health.cluster_checks import (
    check_auth,
    check_revision_drop,
    check_revision_mismatch,
    check_second_cluster,
    check_separate_members,
)
from kvserver.admin.health.facts import (
    Cause,
    Member,
    MemberStatus,
    Observation,
    responding_endpoints,
)
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.latency_checks import (
    check_disk_latencies,
    check_hanging_commits,
    check_round_trips,
)
from kvserver.admin.health.leader_changes import check_recent_changes
from kvserver.admin.health.member_checks import (
    check_certificates,
    check_clocks,
    check_endpoints,
    check_links,
    check_members_without_status,
    check_memory,
    check_new_connections,
    check_raft,
    check_repairs,
    check_versions,
)
from kvserver.admin.health.model import (
    ALARM_TEXT,
    REPAIR_STATES,
    Alarm,
    Health,
    MemberHealth,
    State,
    dependable_count,
    is_behind,
    other_errors,
    quorum,
    reports_no_leader,
)
from kvserver.admin.health.quorum_checks import check_quorum
from kvserver.admin.health.storage_checks import (
    check_alarms,
    check_disks,
    check_history,
    check_space,
    check_stopped_users,
    is_near_quota,
)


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
    quorum_finding = check_quorum(observation, voters, spare_voters, has_member_list)
    member_findings = list(check_members_without_status(observation, rows))
    if busy := _only_reachable_and_defragmenting(observation, rows):
        # The defragmentation explains why nothing is known about the quorum and the other members.
        [quorum_finding] = check_members_without_status(observation, [busy])
        member_findings = []
    findings = [
        *check_second_cluster(observation.second_cluster),
        *check_separate_members(observation),
        *check_revision_mismatch(observation.revision_mismatch),
        *check_revision_drop(observation),
        *check_auth(observation.is_auth_disabled),
        *check_endpoints(observation, rows),
        quorum_finding,
        *check_alarms(alarms, statuses),
        *member_findings,
        *check_stopped_users(members),
        *check_links(observation, voters),
        *check_new_connections(rows),
        *check_disks(members),
        *check_certificates(observation),
        *check_repairs(observation),
        *check_space(rows, alarms),
        *check_history(observation),
        *check_raft(observation, rows, leader),
        *check_recent_changes(observation.leader_changes, len(voters)),
        *check_memory(members),
        *check_hanging_commits(members, leader),
        *check_disk_latencies(members),
        *check_round_trips(members),
        *check_clocks(members),
        *check_versions(members),
    ]
    # Two findings come last within their severity: "quorum-unknown", because the other findings
    # explain it, and "revision-dropped", because a past event mustn't hide a present outage.
    last = (FindingId.QUORUM_UNKNOWN, FindingId.REVISION_DROPPED)
    findings.sort(key=lambda finding: (-finding.severity, finding.id in last))
    is_tolerance_bounded = (
        observation.has_quorum
        and has_member_list
        and quorum_finding.id is not FindingId.WRITES_WAITING
    )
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
        survives=spare_voters if is_tolerance_bounded else -1,
        has_member_list=has_member_list,
        observation=observation,
    )


def _only_reachable_and_defragmenting(
    observation: Observation, rows: Sequence[MemberHealth]
) -> MemberHealth | None:
    """Return the member that is being defragmented, if the client has no route to any other."""
    routes = observation.routes
    busy = next((row for row in rows if row.state is State.DEFRAGMENTING), None)
    others = [row.member for row in rows if row is not busy]
    if routes is None or any(member.status or routes.to(member) for member in others):
        return None
    return busy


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
        if _is_busy_defragmenting(member, state, observation):
            state = State.DEFRAGMENTING
        is_behind_tunnel = state is State.UNREACHABLE and _has_no_route(member, observation)
        return MemberHealth(
            member, state, is_leader, is_cut_off=is_cut_off, is_behind_tunnel=is_behind_tunnel
        )
    newest = max(other.status.raft_index for other in observation.members if other.status)
    raft_lag = newest - status.raft_index
    own_alarms = {alarm.kind for alarm in alarms if alarm.member_id == member.id}
    notes = other_errors(status)
    is_almost_full = is_near_quota(status.db_size_bytes, status.db_quota_bytes)
    if is_almost_full:
        percent = 100 * status.db_size_bytes // status.db_quota_bytes
        notes.append(f"database at {percent} % of its quota")
    is_stuck = member.id in observation.stuck_ids
    # The member gets the first state that applies.
    states = {
        State.NOSPACE: "NOSPACE" in own_alarms,
        State.NO_LEADER: is_cut_off or not status.leader_id,
        State.BEHIND: is_stuck or is_behind(status, raft_lag),
        State.CORRUPT: any(alarm.kind == "CORRUPT" for alarm in alarms),
        State.NEAR_QUOTA: is_almost_full,
        State.ERRORS: bool(notes),
    }
    state = next((state for state, applies in states.items() if applies), State.HEALTHY)
    return MemberHealth(member, state, is_leader, raft_lag, tuple(notes), is_cut_off, is_stuck)


def _is_busy_defragmenting(member: Member, state: State, observation: Observation) -> bool:
    """Whether a defragmentation explains why the member has returned no status. It doesn't if the
    member has crashed: then its peers report it as down, or it refuses connections."""
    if not (observation.defragmentation and observation.defragmentation.is_of(member)):
        return False
    return state is State.UNREACHABLE or (state is State.UNKNOWN and member.failure == "timed out")


def _has_no_route(member: Member, observation: Observation) -> bool:
    """Whether the client is known to have no address of the member. An address at which another
    member responds now doesn't count, because it is a load balancer or a tunnel."""
    routes = observation.routes
    return routes is not None and routes.to(member) <= responding_endpoints(observation.members)


def _lacks_leader(member: Member, observation: Observation, leader: Member | None) -> bool:
    """Whether the member has no leader. A learner never starts an election, so it keeps reporting
    its old leader after losing the connection. So a learner's peer connections are checked too."""
    can_trust_peer_metrics = bool(member.status and leader and leader.status and observation.peers)
    is_disconnected = can_trust_peer_metrics and not observation.peers.get(member.id)
    return reports_no_leader(member) or (member.is_learner and is_disconnected)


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
