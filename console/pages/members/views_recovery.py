"""The guide for a lost quorum: restart the failed members, or build a new cluster."""

from __future__ import annotations

import shlex
from datetime import datetime

from django.http import HttpResponse
from django.shortcuts import render
from django.utils.timezone import now

from console.cluster_api.personal_credentials import with_stored_user
from console.domain.roles import Role
from console.models import Cluster, Snapshot
from console.monitoring.continuous_backup import Span, backup_state
from console.monitoring.sampler import sampler
from console.pages.members.views import PROGRAMS
from console.pages.overview.context import member_row
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context
from kvserver.admin.health.diagnosis import MemberHealth
from kvserver.admin.health.facts import Member, Server
from kvserver.backup import Period, time_text
from kvserver.limits import REVISION_EPOCH_SECONDS, REVISIONS_PER_SECOND

TOOLS = {Server.KEYDECK: "kvutl", Server.ETCD: "etcdutl"}
REJECTIONS = ("certificate-rejected", "credentials-rejected")


@allow(Role.VIEWER, before_etcd_sign_in=True)  # signing in to etcd requires a quorum
def recovery(request: ConsoleRequest) -> HttpResponse:
    cluster = request.cluster
    # The background polls use the stored user, so they know how long the leader has been missing.
    poll = sampler.poll(with_stored_user(cluster) if cluster.is_monitored else cluster)
    if cluster.credentials and poll.health.has_finding("credentials-rejected"):
        poll = sampler.poll(cluster)
    health = poll.health
    rows = [member_row(row, poll) for row in health.rows]
    sees_path = request.user.is_admin or not cluster.asks_sign_in  # etcd roles need a quorum
    down_voters = [row for row in rows if not row.row.is_running and not row.row.member.is_learner]
    running = [row for row in health.rows if row.is_running and not row.member.is_learner]
    survivors = running if health.is_quorum_lost else []
    survivor = _newest(survivors) if health.has_member_list else None
    verified = Snapshot.objects.filter(cluster=cluster, state=Snapshot.State.VERIFIED)
    snapshots = list(verified.order_by("-taken_at"))
    backup = snapshots[0] if snapshots else None
    spans = backup_state(cluster).spans
    # The newest period of each timeline. Earlier ones may be from before a member started empty.
    timelines: dict[tuple[str, int], Period] = {}
    for period in (span.period for span in spans if span.period):
        timelines.setdefault((period.target.url, period.timeline), period)
    periods = [*timelines.values()]
    is_newer = bool(periods) and (backup is None or spans[0].end >= backup.taken_at)
    has_more = periods and backup and periods[0].last_revision > (backup.revision or 0)
    continuous = periods[0] if is_newer or has_more or periods[1:] else None
    revision = continuous.last_revision if continuous else backup.revision if backup else None
    status = survivor.member.status if survivor else None
    lowest = min(filter(None, [revision, status.revision if status else None]), default=0)
    restored = next((row.member for row in (*running, *health.rows) if row.member.name), None)
    context = page_context("overview", "Recovery") | {
        "health": health,
        "restores": "restore" in request.GET,
        "silent": down_voters,
        "finding": health.quorum_finding,
        "rejections": [f for f in health.findings if f.id in REJECTIONS],
        "other_cluster": next((f for f in health.findings if f.id == "other-cluster"), None),
        "lowest_revision": lowest,
        "higher_backups": _backups_above(lowest, snapshots, spans),
        "survivors": [row.member.label for row in survivors],
        "is_silent": health.has_finding("no-response") and not health.has_finding("other-cluster"),
        "survivor": survivor,
        "survivor_commands": _continue_from(
            survivor, poll.servers(survivor.member if survivor else None)
        ),
        "backup": backup,
        "continuous": spans[0] if continuous else None,
        "has_newer_backup": backup and not is_newer,
        "earlier": next((span for span in spans if span.period in periods[1:]), None),
        "download_commands": _download(continuous, periods[1:]) if continuous and sees_path else [],
        "restored": restored,
        "backup_commands": _restore(
            restored, "moment.db" if continuous else "BACKUP-FILE", poll.servers(restored)
        ),
        "changes_lost": max(0, status.revision - revision) if status and revision else None,
    }
    if cluster.is_from_init:
        context |= _keydeck_restore(cluster, continuous)
    return render(request, "members/recovery.html", context)


def _keydeck_restore(cluster: Cluster, continuous: Period | None) -> dict[str, object]:
    """Return the commands for a cluster of `keydeck init`, which replace those with flags."""
    context: dict[str, object] = {"survivor_commands": [("Keydeck", "keydeck restore --local")]}
    if continuous and cluster.backup_url:
        context["uses_backup_service"] = True
        context["download_commands"] = []
        context["backup_commands"] = [
            ("Newest state", "keydeck restore"),
            ("A time", f"keydeck restore --at '{time_text(continuous.end)}'"),
        ]
    else:
        file = "moment.db" if continuous else "BACKUP-FILE"
        context["backup_commands"] = [("Keydeck", f"keydeck restore {file}")]
    return context


def _newest(survivors: list[MemberHealth]) -> MemberHealth | None:
    """Return the member with the most recent Raft log, or None if that is unknown."""
    if len(survivors) > 1 and not all(row.member.status for row in survivors):
        return None
    return min(survivors, key=lambda row: row.raft_lag, default=None)


def _backups_above(
    revision: int, snapshots: list[Snapshot], spans: list[Span]
) -> list[tuple[datetime, int]]:
    """Return the time and revision of each backup that exceeds `revision` and all later backups.

    The latest backup may be from a stale member, and the highest from before a restore."""
    backups = [(snapshot.taken_at, snapshot.revision or 0) for snapshot in snapshots]
    backups += [(span.end, span.period.last_revision) for span in spans if span.period]
    higher = []
    for time, reached in sorted(backups, reverse=True):
        if reached > revision:
            higher.append((time, reached))
            revision = reached
    return higher


def _continue_from(row: MemberHealth | None, servers: list[Server]) -> list[tuple[str, str]]:
    name = row.member.name if row else ""
    flags = [
        f"--name={shlex.quote(name or 'ITS-NAME')}",
        "--data-dir=ITS-DATA-DIRECTORY",
        "--force-new-cluster",
        "--initial-cluster-state=existing",
    ]
    return [(server, " \\\n  ".join([PROGRAMS[server], *flags])) for server in servers]


def _download(newest: Period, earlier: list[Period]) -> list[tuple[str, str]]:
    """Return commands that name their timeline, because another may begin before they are run."""

    def command(period: Period) -> str:
        url = shlex.quote(period.target.url)
        return f"kvctl backup download {url} moment.db --timeline {period.timeline}"

    return [
        ("Newest state", command(newest)),
        ("A time", f"{command(newest)} \\\n  --at '{time_text(newest.end)}'"),
        *(
            (f"Earlier cluster, revision {p.last_revision:,} at {time_text(p.end)}", command(p))
            for p in earlier
        ),
    ]


def _restore(first: Member | None, file: str, servers: list[Server]) -> list[tuple[str, str]]:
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
        lines += _new_cluster_flags(server, file)
        commands.append((server.value, " \\\n  ".join(lines)))
    return commands


def _new_cluster_flags(server: Server, file: str) -> list[str]:
    """Return the flags that choose the token and the revision. For etcdutl, the shell computes
    them, so that the same command is right for a later restore."""
    if server is Server.KEYDECK:
        return ["--new-cluster"]
    wanted = f"($(date +%s) - {REVISION_EPOCH_SECONDS}) * {REVISIONS_PER_SECOND}"
    found = f"$(etcdutl snapshot status {file} | cut -d, -f2)"
    return [
        "--initial-cluster-token=restore-$(date +%s)",
        "--mark-compacted",
        f"--bump-revision=$(( {wanted}",
        f"  - {found} ))",
    ]
