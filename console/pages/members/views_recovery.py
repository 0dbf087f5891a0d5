"""The page that explains how to recover a cluster that has lost its quorum.

The page changes nothing. It offers three ways to recover:

1. Restart the failed members.
2. Build a new cluster from a survivor, which is a voter that is still running.
3. Build a new cluster from a snapshot or from the continuous backup.

`kvserver.backup` defines the continuous backup's timelines and periods."""

from __future__ import annotations

import shlex
from datetime import datetime

from django.http import HttpResponse
from django.shortcuts import render
from django.utils.timezone import now

from console.backups.saved_snapshots import state_of
from console.cluster_api.personal_credentials import with_stored_user
from console.domain.roles import Role
from console.models import Cluster, Snapshot
from console.monitoring.continuous_backup import TimeSpan, backup_state
from console.monitoring.sampler import Poll, sampler
from console.pages.members.views import PROGRAMS
from console.pages.overview.context import member_row
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context
from console.web.visibility import may_open, sees_all_results
from kvserver.admin.health.facts import Member, Server
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.model import MemberHealth
from kvserver.backup import time_text
from kvserver.limits import REVISION_EPOCH_SECONDS, REVISIONS_PER_SECOND

TOOLS = {Server.KEYDECK: "kvutl", Server.ETCD: "etcdutl"}
OTHER_CLUSTER = ("other-cluster", "two-clusters")
REJECTIONS = (FindingId.CERTIFICATE_REJECTED, FindingId.CREDENTIALS_REJECTED)


# This page needs no etcd sign-in, because signing in is impossible without a quorum.
@allow(Role.VIEWER, before_etcd_sign_in=True)
def recovery(request: ConsoleRequest) -> HttpResponse:
    cluster = request.cluster
    poll = _poll(cluster)
    health = poll.health
    may_see_backup_url = sees_all_results(cluster, request.user)

    voters = [row for row in health.rows if not row.member.is_learner]
    down_voters = [member_row(row, poll) for row in voters if not row.is_running]
    running = [row for row in voters if row.is_running]
    survivors = running if health.is_quorum_lost else []
    survivor = _most_up_to_date(survivors) if health.has_member_list else None

    # The newest is first by its ID, and not by its time, because the clock may have been wrong.
    verified = cluster.snapshots.filter(state=Snapshot.State.VERIFIED)
    snapshots = [row for row in verified if state_of(row) == Snapshot.State.VERIFIED]
    snapshot = snapshots[0] if snapshots else None
    state = backup_state(cluster)
    spans = state.restorable
    earlier_spans = _newest_span_per_timeline(spans)[1:]
    is_continuous_newer = bool(spans) and (snapshot is None or spans[0].end >= snapshot.taken_at)
    # Choose the backup to offer. `continuous` is the chosen span of the continuous backup, or
    # None to offer the newest snapshot. `revision` is the last revision in the chosen backup.
    continuous = None
    revision = snapshot.revision if snapshot else None
    if spans:
        has_higher_revision = spans[0].last_revision > (revision or 0)
        if is_continuous_newer or has_higher_revision or earlier_spans:
            continuous = spans[0]
            revision = continuous.last_revision
    download_commands = []
    if continuous and may_see_backup_url:
        download_commands = _download_commands(cluster, continuous, earlier_spans)

    status = survivor.member.status if survivor else None
    survivor_revision = status.revision if status else None
    # The page warns if another backup has a higher revision than the survivor or the chosen backup.
    lowest_revision = min(filter(None, [revision, survivor_revision]), default=0)
    first_member = next((row.member for row in (*running, *health.rows) if row.member.name), None)
    other_cluster = next((found for found in health.findings if found.id in OTHER_CLUSTER), None)
    context = page_context("overview", "Recovery") | {
        "health": health,
        "may_open_backups": may_open(cluster, request.user, "snapshots"),
        "may_add_member": may_open(cluster, request.user, "add_member"),
        "restores": "restore" in request.GET,
        "silent": down_voters,
        "finding": health.quorum_finding,
        "rejections": [finding for finding in health.findings if finding.id in REJECTIONS],
        "other_cluster": other_cluster,
        "lowest_revision": lowest_revision,
        "higher_backups": _backups_above(lowest_revision, snapshots, spans),
        "survivors": [row.member.label for row in survivors],
        "is_silent": health.has_finding(FindingId.NO_RESPONSE) and not other_cluster,
        "survivor": survivor,
        "survivor_commands": _force_new_cluster_commands(
            survivor, poll.servers(survivor.member if survivor else None)
        ),
        "backup": snapshot,
        "continuous": continuous,
        "is_continuous_unknown": not state.is_readable,
        "is_continuous_damaged": bool(state.damage),
        "is_earlier_timeline_lost": state.needs_choice and not earlier_spans,
        "has_newer_backup": snapshot and not is_continuous_newer,
        "earlier": earlier_spans[0] if earlier_spans else None,
        "download_commands": download_commands,
        "restored": first_member,
        "backup_commands": _restore_commands(
            first_member, "moment.db" if continuous else "BACKUP-FILE", poll.servers(first_member)
        ),
        "changes_lost": max(0, status.revision - revision) if status and revision else None,
    }
    if cluster.is_from_init:
        context |= _keydeck_restore(cluster, continuous)
    return render(request, "members/recovery.html", context)


def _poll(cluster: Cluster) -> Poll:
    # Prefer the etcd user that is stored with the connection. The background polls use the same
    # user, and their results show how long the cluster has had no leader.
    poll = sampler.poll(with_stored_user(cluster) if cluster.is_monitored else cluster)
    if cluster.credentials and poll.health.has_finding(FindingId.CREDENTIALS_REJECTED):
        return sampler.poll(cluster)
    return poll


def _newest_span_per_timeline(spans: list[TimeSpan]) -> list[TimeSpan]:
    """Return the newest span of each timeline of the continuous backup, newest first.

    Earlier timelines are included, because they may have the only copy of the keys after a member
    was restarted without its data."""
    timelines: dict[tuple[str, int], TimeSpan] = {}
    for span in spans:
        if period := span.period:
            timelines.setdefault((period.target.url, period.timeline), span)
    return list(timelines.values())


def _keydeck_restore(cluster: Cluster, continuous: TimeSpan | None) -> dict[str, object]:
    """Return the simpler commands for a cluster that was created by `keydeck init`."""
    context: dict[str, object] = {"survivor_commands": [("Keydeck", "keydeck restore --local")]}
    if continuous and cluster.backup_url:
        context["uses_backup_service"] = True
        context["download_commands"] = []
        context["backup_commands"] = [
            ("Newest state", f"keydeck restore{_revision_flag(continuous)}"),
            ("A time", f"keydeck restore --at '{time_text(continuous.end.timestamp())}'"),
        ]
    else:
        file = "moment.db" if continuous else "BACKUP-FILE"
        context["backup_commands"] = [("Keydeck", f"keydeck restore {file}")]
    return context


def _most_up_to_date(survivors: list[MemberHealth]) -> MemberHealth | None:
    """Return the member with the most recent Raft log, or None if that is unknown."""
    if len(survivors) > 1 and not all(row.member.status for row in survivors):
        return None
    return min(survivors, key=lambda row: row.raft_lag, default=None)


def _backups_above(
    revision: int, snapshots: list[Snapshot], spans: list[TimeSpan]
) -> list[tuple[datetime, int]]:
    """Return (time, revision) for the backups that may have more data than `revision`.

    A backup is listed if its revision is higher than `revision` and than the revisions of all later
    backups. The user must choose among the listed backups: the latest one may come from a stale
    member, and the one with the highest revision may be from before a restore."""
    backups = [(snapshot.taken_at, snapshot.revision or 0) for snapshot in snapshots]
    backups += [(span.end, span.last_revision) for span in spans if span.period]
    higher = []
    for time, backup_revision in sorted(backups, reverse=True):
        if backup_revision > revision:
            higher.append((time, backup_revision))
            revision = backup_revision
    return higher


def _force_new_cluster_commands(
    row: MemberHealth | None, servers: list[Server]
) -> list[tuple[str, str]]:
    name = row.member.name if row else ""
    flags = [
        f"--name={shlex.quote(name or 'ITS-NAME')}",
        "--data-dir=ITS-DATA-DIRECTORY",
        "--force-new-cluster",
        "--initial-cluster-state=existing",
    ]
    return [(server, " \\\n  ".join([PROGRAMS[server], *flags])) for server in servers]


def _download_commands(
    cluster: Cluster, newest: TimeSpan, earlier: list[TimeSpan]
) -> list[tuple[str, str]]:
    """Return the commands that download the continuous backup.

    Each command names its timeline, because a new timeline may begin before the user runs it."""

    def command(span: TimeSpan) -> str:
        period = span.period
        assert period is not None
        # A target's own URL lacks the options of an S3 bucket, such as its endpoint.
        url = shlex.quote(cluster.backup_url or period.target.url)
        return f"kvctl backup download {url} moment.db --timeline {period.timeline}"

    commands = [
        ("Newest state", command(newest) + _revision_flag(newest)),
        ("A time", f"{command(newest)} \\\n  --at '{time_text(newest.end.timestamp())}'"),
    ]
    for span in earlier:
        end = f"revision {span.last_revision:,} at {time_text(span.end.timestamp())}"
        commands.append((f"Earlier cluster, {end}", command(span) + _revision_flag(span)))
    return commands


def _revision_flag(span: TimeSpan) -> str:
    """Return the flag that stops a restore before the changes that are lost, if there are any."""
    is_cut_short = span.period and span.last_revision < span.period.last_revision
    return f" --rev {span.last_revision}" if is_cut_short else ""


def _restore_commands(
    first: Member | None, file: str, servers: list[Server]
) -> list[tuple[str, str]]:
    """Return the commands that restore a backup as the first member of a new cluster."""
    name = shlex.quote(first.name) if first else "ITS-NAME"
    peer = shlex.quote(first.peer_urls[0]) if first and first.peer_urls else "http://HOST:2380"
    flags = [
        f"--name={name}",
        f"--data-dir={name}.restore-{now():%Y%m%d-%H%M%S}",
        f"--initial-cluster={name}={peer}",
        f"--initial-advertise-peer-urls={peer}",
    ]
    commands = []
    for server in servers:
        lines = [f"{TOOLS[server]} snapshot restore {file}", *flags]
        if server is not Server.KEYDECK:
            lines += _etcdutl_flags(file)
        commands.append((server.value, " \\\n  ".join(lines)))
    return commands


def _etcdutl_flags(file: str) -> list[str]:
    """Return the flags that give the cluster a new ID and a higher revision, which kvutl does by
    default.

    The shell computes both from the current time, so that the user can run the same command again
    for a later restore."""
    new_revision = f"($(date +%s) - {REVISION_EPOCH_SECONDS}) * {REVISIONS_PER_SECOND}"
    snapshot_revision = f"$(etcdutl snapshot status {file} | cut -d, -f2)"
    return [
        "--initial-cluster-token=restore-$(date +%s)",
        "--mark-compacted",
        f"--bump-revision=$(( {new_revision}",
        f"  - {snapshot_revision} ))",
    ]
