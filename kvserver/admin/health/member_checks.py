"""Reports members that don't respond, aren't connected, lag or have errors, and members whose
certificates, clocks or versions need attention."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvserver.admin.health.facts import (
    FOREIGN_ADDRESS,
    Cause,
    Member,
    Observation,
    Routes,
    Server,
    responding_endpoints,
)
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.links import cut_links, is_connected
from kvserver.admin.health.model import (
    DAY_SECONDS,
    Finding,
    MemberHealth,
    Severity,
    State,
    in_words,
    member_names,
    other_errors,
    reports_no_leader,
)
from kvserver.admin.health.quorum_checks import ELECTION_SECONDS_MAX
from kvserver.errors import DISK_STALLED
from kvserver.limits import CERTIFICATE_DAYS_MIN
from kvserver.platform.clock import utc

SKEW_SECONDS_MAX = 2.0
"""The largest clock difference that isn't reported. It exceeds one second because members report
their time in whole seconds."""


class FindingTemplate(NamedTuple):
    """The texts of a finding. `{be}` becomes "is" or "are", and `{them}` becomes "it" or "them"."""

    id: FindingId
    title: str
    summary: str
    advice: str


NO_STATUS_FINDINGS: dict[State | Cause, FindingTemplate] = {
    Cause.CREDENTIALS: FindingTemplate(
        FindingId.CREDENTIALS_REJECTED,
        "Credentials rejected",
        "Authentication with {names} failed",
        "Check the user name and password.",
    ),
    Cause.CERTIFICATE: FindingTemplate(
        FindingId.CERTIFICATE_REJECTED,
        "Certificate rejected",
        "The TLS handshake with {names} failed",
        "Check the CA certificate, the server name, the client certificate, and the expiry date "
        "and key type of the member's certificate.",
    ),
    State.DOWN: FindingTemplate(
        FindingId.MEMBER_DOWN,
        "{names} {be} down",
        "{names} {be} down",
        "Start {them} again. If that fails, the end of the log says why.",
    ),
    State.DAMAGED: FindingTemplate(
        FindingId.MEMBER_DAMAGED,
        "{names} {be} damaged",
        "{names} {be} damaged",
        "A repair needs a quorum of the other members. See the damaged member's log for details.",
    ),
    State.REPAIRING: FindingTemplate(
        FindingId.MEMBER_REPAIRING,
        "{names} {be} repairing",
        "{names} {be} getting a new copy of the data",
        "Keep the other members running until that is finished.",
    ),
    State.WAITING: FindingTemplate(
        FindingId.MEMBER_WAITING,
        "{names} {be} waiting",
        "{names} {be} waiting, and can't vote or serve clients",
        "No data was changed. See `kvctl guide recovery a-member-waits` for each reason.",
    ),
    State.DEFRAGMENTING: FindingTemplate(
        FindingId.MEMBER_DEFRAGMENTING,
        "{names} {be} being defragmented",
        "{names} {be} being defragmented",
        "An etcd member serves no requests until its defragmentation has finished. Don't restart "
        "{them}.",
    ),
    State.NOT_STARTED: FindingTemplate(
        FindingId.MEMBER_NOT_STARTED,
        "Member not started",
        "Member {names} was added and has not started",
        "Start {them}. A member that already runs says in its log why it waits.",
    ),
    State.UNKNOWN: FindingTemplate(
        FindingId.MEMBER_UNKNOWN,
        "No response from {names}",
        "{names} {be} down or not reachable from here",
        "Check {them} from another machine.",
    ),
    State.UNREACHABLE: FindingTemplate(
        FindingId.MEMBER_UNREACHABLE,
        "Can't reach {names}",
        "{names} {be} running, but not reachable from here",
        "This is expected behind a tunnel. Otherwise check --advertise-client-urls and firewalls. "
        "A member that is starting or catching up says so in its log.",
    ),
}
"""The findings for members that return no status, by their state or by the cause."""
HANGING_ADVICE = "Check for a frozen or overloaded machine, and the network from the console."


def check_members_without_status(
    observation: Observation, rows: Sequence[MemberHealth]
) -> Iterator[Finding]:
    for key, template in NO_STATUS_FINDINGS.items():
        group = [row for row in rows if key in (row.state, row.member.cause)]
        if key is State.UNREACHABLE and observation.routes:
            yield from _check_hanging(observation.routes, group)
            continue
        if not group:
            continue
        words = {
            "names": member_names(group),
            "be": "is" if len(group) == 1 else "are",
            "them": "it" if len(group) == 1 else "them",
        }
        title = template.title.format_map(words)
        summary = template.summary.format_map(words)
        advice = template.advice.format_map(words)
        reasons = sorted({row.member.failure for row in group if row.member.failure})
        if reasons and key is not State.DEFRAGMENTING:
            summary += f" ({'; '.join(reasons)})"
        first = group[0].member
        command = ""
        if FOREIGN_ADDRESS in reasons:
            advice = "Decide which cluster to keep before you start or replace a member."
        elif (
            observation.has_quorum and observation.peers and key in (State.DOWN, State.NOT_STARTED)
        ):
            advice += " Remove or replace a member only if it is permanently lost."
            if key is State.NOT_STARTED:
                command = f"kvctl member remove {first.hex_id}"
        members = tuple(row.member for row in group)
        yield Finding(template.id, Severity.WARN, title, f"{summary}.", advice, command, members)
    if observation.list_failure and any(row.member.status for row in rows):
        summary = f"The member list could not be read ({observation.list_failure})."
        advice = "Use the endpoint of a voting member."
        yield Finding(
            FindingId.MEMBER_LIST_FAILED, Severity.WARN, "No member list", summary, advice
        )


def _check_hanging(routes: Routes, unreachable: Sequence[MemberHealth]) -> Iterator[Finding]:
    """Report the running members that are silent where they should respond. Such a member may be
    frozen even if its peers are still connected to it."""
    hanging = [row for row in unreachable if not row.is_behind_tunnel]
    if hanging:
        names = member_names(hanging)
        members = tuple(row.member for row in hanging)
        have_responded = all(member.id in routes.last_reached_at for member in members)
        title = f"{names} stopped responding" if have_responded else f"No response from {names}"
        yield Finding(
            FindingId.MEMBER_UNREACHABLE,
            Severity.WARN,
            title,
            f"{title}.",
            HANGING_ADVICE,
            members=members,
        )


def check_endpoints(observation: Observation, rows: Sequence[MemberHealth]) -> Iterator[Finding]:
    routes = observation.routes
    responding = responding_endpoints(observation.members)
    is_defragmenting = any(row.state is State.DEFRAGMENTING for row in rows)
    if routes and responding and not (responding & routes.configured or is_defragmenting):
        yield Finding(
            FindingId.ENDPOINTS_DOWN,
            Severity.DANGER,
            "Endpoints not responding",
            "Most pages fail, because no endpoint of this connection responds.",
            "Add the addresses of the other members.",
        )
    if observation.foreign_endpoints and not observation.second_cluster:  # that finding says more
        is_cluster_silent = not any(
            reports_no_leader(member) or member.status for member in observation.members
        )
        yield Finding(
            FindingId.OTHER_CLUSTER,
            Severity.DANGER if is_cluster_silent else Severity.WARN,
            "Another cluster responds",
            f"The cluster at {', '.join(observation.foreign_endpoints)} doesn't have the ID "
            f"{observation.cluster_id:x}. Did you restore it?",
            "If you did, stop the old members, and keep them stopped. If not, applications that "
            "use this address reach the wrong data: stop that server, or remove the address from "
            "their endpoints.",
        )


def check_links(observation: Observation, voters: Sequence[MemberHealth]) -> Iterator[Finding]:
    """Report running voters that aren't connected. A member that is cut off from all others already
    has a finding, and during an election, members may just be starting."""
    if not observation.has_quorum and observation.unconfirmed_seconds < ELECTION_SECONDS_MAX:
        return
    members = [row.member for row in voters if row.member.connected_peers or not row.is_cut_off]
    for one, other in cut_links(members):
        yield Finding(
            FindingId.MEMBERS_NOT_CONNECTED,
            Severity.WARN,
            "Members not connected",
            f"{one.label} and {other.label} are running, but aren't connected to each other.",
            "Check the firewall, DNS and peer certificates between them before you stop another "
            "member. Their logs have the reason.",
            members=(one, other),
        )


def check_new_connections(rows: Sequence[MemberHealth]) -> Iterator[Finding]:
    running = [row.member for row in rows if row.is_running]
    for member in running:
        peers = [
            peer.label
            for peer in running
            if peer.id in member.failing_peers and is_connected(member, peer)
        ]
        if peers:
            yield Finding(
                FindingId.NEW_CONNECTIONS_FAIL,
                Severity.WARN,
                "New connections fail",
                f"{member.label} can't open new connections to {in_words(peers)}.",
                "After a restart, a member may be unable to rejoin. Check the firewall, DNS and "
                f"peer certificates. For the reason, search the log of {member.label} for "
                f'"prober", and that of {peers[0]} for "rejected connection".',
                members=(member,),
            )


def check_certificates(observation: Observation) -> Iterator[Finding]:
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
            yield Finding(FindingId.CERTIFICATE_EXPIRED, Severity.DANGER, title, summary, advice)
        elif days < CERTIFICATE_DAYS_MIN:
            unit = "day" if days == 1 else "days"
            when = f"in {days} {unit}" if days else "today"
            title = f"Certificate expires {when}"
            yield Finding(FindingId.CERTIFICATE_EXPIRING, Severity.WARN, title, summary, advice)
        else:
            yield Finding(FindingId.CERTIFICATE, Severity.OK, "Certificate valid", summary)


def check_repairs(observation: Observation) -> Iterator[Finding]:
    for member in observation.members:
        if member.last_repair is None:
            continue
        part, repaired_at = member.last_repair
        if observation.wall_seconds - repaired_at >= DAY_SECONDS:
            continue
        if part == "directory":
            yield Finding(
                FindingId.MEMBER_REFILLED,
                Severity.WARN,
                "Member refilled",
                f"{member.label} started with an empty or outdated data directory, and got a copy "
                f"of the data from the others at {utc(repaired_at):%Y-%m-%d %H:%M} UTC.",
                "Unless you have replaced its disk, check that its volume is mounted, and that "
                "--data-dir is right.",
                members=(member,),
            )
        else:
            yield Finding(
                FindingId.MEMBER_REPAIRED,
                Severity.WARN,
                "Member repaired",
                f"The {part} of {member.label} was damaged. The member replaced its data with a "
                f"copy from the others at {utc(repaired_at):%Y-%m-%d %H:%M} UTC.",
                "Check its disk. Its log says what was damaged and where the old files are kept.",
                members=(member,),
            )


def check_raft(
    observation: Observation, rows: Sequence[MemberHealth], leader: Member | None
) -> Iterator[Finding]:
    read_log = "Check its log for the cause."
    for row in rows:
        name = row.member.label
        status = row.member.status
        if row.is_cut_off:
            summary = f"{name} has no leader, although the cluster has a quorum."
            yield Finding(
                FindingId.MEMBER_CUT_OFF,
                Severity.WARN,
                f"{name}: no leader",
                summary,
                read_log,
                members=(row.member,),
            )
        if status and not row.has_caught_up:
            summary = f"{name} is {row.raft_lag + status.applied_lag} entries behind."
            advice = "Compare its disk and CPU load with those of the other members."
            if row.is_stuck:
                summary += " Its Raft log has stopped advancing."
                advice = (
                    "Unless it is receiving a snapshot, check whether its disk hangs, and whether "
                    "large packets get lost on the way to it, as they do with a wrong MTU."
                )
            title = f"{name} is behind"
            yield Finding(
                FindingId.MEMBER_BEHIND,
                Severity.WARN,
                title,
                summary,
                advice,
                "kvctl top",
                members=(row.member,),
            )
        if status and (errors := other_errors(status)):
            summary = f"{name} reports: {', '.join(errors)}."
            severity = Severity.WARN
            advice = read_log
            if DISK_STALLED in errors:
                severity = Severity.DANGER
                advice = "Writes sent to this member fail. Check its disk."
            yield Finding(
                FindingId.MEMBER_ERRORS,
                severity,
                f"{name}: errors",
                summary,
                advice,
                members=(row.member,),
            )
    leader_ids = {row.member.status.leader_id for row in rows if row.member.status} - {0}
    if len(leader_ids) > 1:
        summary = "The members report different leaders."
        advice = "This is normal during an election. If it lasts, compare their terms."
        command = "kvctl endpoint status --cluster -w table"
        yield Finding(
            FindingId.LEADERS_DIFFER, Severity.WARN, "Leaders differ", summary, advice, command
        )
    elif leader and observation.has_quorum:
        yield Finding(FindingId.LEADER, Severity.OK, "Leader", f"The leader is {leader.label}.")


def check_memory(members: Sequence[Member]) -> Iterator[Finding]:
    for member in members:
        if member.memory_shortage is not None:
            seconds, address = member.memory_shortage
            yield Finding(
                FindingId.MEMORY_SHORT,
                Severity.WARN,
                f"{member.label}: calls wait for memory",
                f"Calls to {member.label} have been waiting for memory for {seconds:.0f} s. "
                f"The client at {address or 'a Unix socket'} holds the most memory.",
                "Check that client and its network, or raise --memory-budget-bytes.",
                f"kvctl clients list --endpoints={shlex.quote(member.reached_at)}",
                members=(member,),
            )


def check_clocks(members: Sequence[Member]) -> Iterator[Finding]:
    offsets = {
        member.label: member.clock_offset_seconds
        for member in members
        if member.clock_offset_seconds is not None
    }
    if offsets and max(offsets.values()) - min(offsets.values()) > SKEW_SECONDS_MAX:
        listed = ", ".join(f"{name} {seconds:+.0f} s" for name, seconds in offsets.items())
        summary = f"The members' clocks differ: {listed}."
        advice = "Run an NTP client on every machine."
        yield Finding(FindingId.CLOCKS_DIFFER, Severity.WARN, "Clocks differ", summary, advice)
    elif offsets:
        yield Finding(FindingId.CLOCKS, Severity.OK, "Clocks", "The members' clocks agree.")


def check_versions(members: Sequence[Member]) -> Iterator[Finding]:
    statuses = [member.status for member in members if member.status]
    versions = {status.version for status in statuses}
    if len(versions) > 1:
        summary = f"The members run different versions: {_programs(members)}"
        if {status.server for status in statuses} >= {Server.KEYDECK, Server.ETCD}:
            advice = (
                "This is expected during a move from etcd. Keep one etcd member until you are "
                "sure that you won't migrate back. When the last etcd member is gone, the "
                "cluster's version rises, and migrating back is harder."
            )
        else:
            advice = (
                "Finish the upgrade or downgrade. Upgrading the last old member raises the "
                "cluster's version."
            )
        yield Finding(FindingId.VERSIONS_DIFFER, Severity.WARN, "Versions differ", summary, advice)
    elif versions:
        yield Finding(FindingId.VERSIONS, Severity.OK, "Versions", _programs(members))


def _programs(members: Sequence[Member]) -> str:
    """Return a sentence such as "m1 and m2 run Keydeck 0.1.0, m3 runs etcd 3.7.5."."""
    groups: dict[str, list[str]] = {}
    for member in members:
        if status := member.status:
            program = f"{status.server or 'version'} {status.keydeck_version or status.version}"
            groups.setdefault(program, []).append(member.label)
    parts = [
        f"{in_words(names)} {'runs' if len(names) == 1 else 'run'} {program}"
        for program, names in groups.items()
    ]
    return f"{', '.join(parts)}."
