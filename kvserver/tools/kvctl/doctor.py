"""`kvctl doctor`: what is wrong with a cluster, and the command that fixes it."""

from __future__ import annotations

import shlex
import ssl
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import click

from kvserver.client import Endpoint
from kvserver.platform.clock import SystemClock
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import EXIT_FAILED, CommandFailed
from kvserver.tools.cli.printing import human_size
from kvserver.tools.kvctl.connection import Connection, CtlCommand, CtlSettings, failure_text
from kvserver.tools.kvctl.ranges import all_keys

QUOTA_SHARE_MAX = 0.8
FREE_SHARE_MAX = 0.5
FREE_BYTES_MIN = 100_000_000
"""Less than this isn't worth a defragmentation."""
FSYNC_SECONDS_MAX = 0.01
COMMIT_SECONDS_MAX = 0.025
ROUND_TRIP_SECONDS_MAX = 0.1
LAG_MAX = 1000
SKEW_SECONDS_MAX = 2.0
"""More than a second, because members report their time in whole seconds."""
DAY_SECONDS = 86400
EXPIRY_DAYS = 30
KEYS_COUNTED_MAX = 1_000_000
MANY_KEYS = 100_000
PREFIX_SHARE_MAX = 0.5


@dataclass(frozen=True, slots=True)
class Finding:
    """One result. `fix` is a command, or a sentence, for what isn't as it should be."""

    text: str
    fix: str = ""

    @property
    def is_good(self) -> bool:
        return not self.fix


@dataclass(slots=True)
class Member:
    """A member and what it reports about itself."""

    info: rpc_pb2.Member
    url: str
    status: rpc_pb2.StatusResponse | None = None
    failure: str = ""
    metrics: Mapping[str, float] = field(default_factory=dict)
    """Durations in seconds, by the name of what was measured."""

    @property
    def name(self) -> str:
        return self.info.name or f"{self.info.ID:x}"


@dataclass(frozen=True, slots=True)
class Cluster:
    """Everything that the checks read."""

    members: Sequence[Member]
    alarms: Sequence[rpc_pb2.AlarmMember]

    @property
    def answering(self) -> list[tuple[Member, rpc_pb2.StatusResponse]]:
        return [(each, each.status) for each in self.members if each.status is not None]


@click.command(
    "doctor",
    cls=CtlCommand,
    arguments=" ",
    help="Look for problems: quorum, alarms, space, slow disks and networks, clocks, versions, "
    "certificates and prefixes with very many keys. Each problem comes with the command that fixes "
    "it. The exit code is 1 if there is one.",
)
def doctor(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    connection = Connection(settings)
    cluster = examine(connection, settings)
    findings = [finding for check in CHECKS for finding in check(cluster)]
    findings += check_certificates(cluster, settings)
    findings += check_prefixes(connection)
    connection.output.show(
        _lines(findings),
        data=[
            {"ok": each.is_good, "finding": each.text} | ({"fix": each.fix} if each.fix else {})
            for each in findings
        ],
    )
    if not all(each.is_good for each in findings):
        click.get_current_context().exit(EXIT_FAILED)


def _lines(findings: Sequence[Finding]) -> Iterator[str]:
    for each in findings:
        yield f"{'✓' if each.is_good else '✗'} {each.text}"
        if each.fix:
            yield f"  → {each.fix}"


def examine(connection: Connection, settings: CtlSettings) -> Cluster:
    """Ask every member. Members that don't answer are part of the result."""
    listed = connection.read(
        lambda stubs: stubs.cluster.MemberList, rpc_pb2.MemberListRequest(linearizable=False)
    )
    members = [
        Member(each, each.clientURLs[0] if each.clientURLs else "") for each in listed.members
    ]
    reachable = [member for member in members if member.url]
    answers = connection.client.fan_out(
        [Endpoint.parse(member.url) for member in reachable],
        lambda stubs: stubs.maintenance.Status,
        rpc_pb2.StatusRequest(),
        settings.command_timeout,
    )
    for member, answer in zip(reachable, answers, strict=True):
        member.status = answer.response
        member.failure = failure_text(answer.failure) if answer.failure else ""
        if answer.response is not None:
            member.metrics = measure(member.url, settings)
    alarms = connection.read(lambda stubs: stubs.maintenance.Alarm, rpc_pb2.AlarmRequest())
    return Cluster(members, alarms.alarms)


def measure(url: str, settings: CtlSettings) -> dict[str, float]:
    """Delays and the difference of the clocks, in seconds; nothing if the metrics can't be read."""
    from kvserver.tools.kvctl.metrics import read_metrics  # only here: it takes a while to import

    try:
        metrics = read_metrics(url, settings)
    except (OSError, ValueError):
        return {}
    found = {
        "fsync": metrics.quantile("etcd_disk_wal_fsync_duration_seconds", 0.99),
        "commit": metrics.quantile("etcd_disk_backend_commit_duration_seconds", 0.99),
        "network": metrics.quantile("etcd_network_peer_round_trip_time_seconds", 0.99),
    }
    if metrics.wall_seconds is not None:
        found["clock"] = metrics.wall_seconds - SystemClock().wall()
    return found


# -- checks of the members


def check_quorum(cluster: Cluster) -> Iterator[Finding]:
    voters = [member for member in cluster.members if not member.info.isLearner]
    alive = [member for member in voters if member.status is not None]
    needed = len(voters) // 2 + 1
    for member in cluster.members:
        if member.status is None:
            reason = member.failure or "it hasn't been started yet"
            yield Finding(
                f"Member {member.name} doesn't answer: {reason}",
                f"Start it, or if it is lost: kvctl member remove {member.info.ID:x}",
            )
    if len(alive) < needed:
        yield Finding(
            f"No quorum: {len(alive)} of {len(voters)} voting members answer, {needed} are needed",
            "Start the members above. If they are lost for good: kvutl snapshot restore, or start "
            "one that is left with --force-new-cluster",
        )
        return
    spare = len(alive) - needed
    yield Finding(
        f"Quorum: {len(alive)} of {len(voters)} voting members answer, {spare} may fail",
    )


def check_leader(cluster: Cluster) -> Iterator[Finding]:
    leaders = {status.leader for _, status in cluster.answering}
    if leaders == {0} or not leaders:
        yield Finding("There is no leader", "See why members don't reach each other in their logs")
    elif len(leaders) > 1:
        yield Finding(
            "Members disagree about the leader", "kvctl endpoint status --cluster -w table"
        )
    else:
        names = {member.info.ID: member.name for member in cluster.members}
        [leader] = leaders
        yield Finding(f"Leader: {names.get(leader, f'{leader:x}')}")
    newest = max((status.raftIndex for _, status in cluster.answering), default=0)
    for member, status in cluster.answering:
        if newest - status.raftAppliedIndex > LAG_MAX:
            yield Finding(
                f"Member {member.name} is {newest - status.raftAppliedIndex} entries behind",
                "Compare its disk and CPU load with those of the others: kvctl top",
            )


def check_alarms(cluster: Cluster) -> Iterator[Finding]:
    names = {member.info.ID: member.name for member in cluster.members}
    for alarm in cluster.alarms:
        member = names.get(alarm.memberID, f"{alarm.memberID:x}")
        if alarm.alarm == rpc_pb2.NOSPACE:
            yield Finding(
                f"Member {member} has no space left; the cluster refuses writes",
                "kvctl compaction REVISION && kvctl defrag --cluster && kvctl alarm disarm",
            )
        else:
            yield Finding(
                f"The data of member {member} is damaged",
                f"Replace it: kvctl member remove {alarm.memberID:x}, then add it with an empty "
                "data directory",
            )
    if not cluster.alarms:
        yield Finding("No alarms")


def check_space(cluster: Cluster) -> Iterator[Finding]:
    found = False
    for member, status in cluster.answering:
        free = status.dbSize - status.dbSizeInUse
        used = f"{human_size(status.dbSize)} of {human_size(status.dbSizeQuota)}"
        if status.dbSizeQuota and status.dbSize > QUOTA_SHARE_MAX * status.dbSizeQuota:
            found = True
            yield Finding(
                f"Member {member.name} has used {used}; {human_size(free)} of that are free",
                f"kvctl defrag --endpoints={shlex.quote(member.url)}"
                if free > FREE_SHARE_MAX * status.dbSize
                else "kvctl compaction REVISION && kvctl defrag --cluster, or a larger "
                "--quota-backend-bytes",
            )
        elif free > max(FREE_SHARE_MAX * status.dbSize, FREE_BYTES_MIN):
            found = True
            yield Finding(
                f"Member {member.name}: {human_size(free)} of its database are free",
                f"kvctl defrag --endpoints={shlex.quote(member.url)}",
            )
    if not found:
        largest = max((status.dbSize for _, status in cluster.answering), default=0)
        yield Finding(f"Space: the largest database has {human_size(largest)}")


def check_delays(cluster: Cluster) -> Iterator[Finding]:
    limits = (
        ("fsync", FSYNC_SECONDS_MAX, "Writing the log to disk", "Give it a faster disk of its own"),
        ("commit", COMMIT_SECONDS_MAX, "Committing to the database", "Give it a faster disk"),
        ("network", ROUND_TRIP_SECONDS_MAX, "A message to another member", "Check the network, or "
         "raise --heartbeat-interval and --election-timeout on all members"),
    )  # fmt: skip
    found = False
    for member, _ in cluster.answering:
        for name, limit, what, fix in limits:
            seconds = member.metrics.get(name, 0.0)
            if seconds > limit:
                found = True
                yield Finding(
                    f"{what} takes member {member.name} up to {seconds * 1000:.0f} ms (p99)", fix
                )
    if not found and any(member.metrics for member in cluster.members):
        yield Finding("Disks and network are fast enough")


def check_clocks(cluster: Cluster) -> Iterator[Finding]:
    skews = {
        member.name: member.metrics["clock"]
        for member in cluster.members
        if "clock" in member.metrics
    }
    if not skews:
        return
    if max(skews.values()) - min(skews.values()) > SKEW_SECONDS_MAX:
        shown = ", ".join(f"{name} {seconds:+.0f} s" for name, seconds in skews.items())
        yield Finding(f"The members' clocks differ: {shown}", "Run an NTP client on every machine")
    else:
        yield Finding("The members' clocks agree")


def check_versions(cluster: Cluster) -> Iterator[Finding]:
    by_version: dict[str, list[str]] = {}
    for member, status in cluster.answering:
        by_version.setdefault(status.version, []).append(member.name)
    if len(by_version) > 1:
        shown = "; ".join(f"{version}: {', '.join(names)}" for version, names in by_version.items())
        advice = "Finish the upgrade. Replacing the last old member raises the cluster's version"
        yield Finding(f"Members run different versions: {shown}", advice)
    elif by_version:
        yield Finding(f"All members run {next(iter(by_version))}")


CHECKS: tuple[Callable[[Cluster], Iterator[Finding]], ...] = (
    check_quorum,
    check_leader,
    check_alarms,
    check_space,
    check_delays,
    check_clocks,
    check_versions,
)


# -- checks with questions of their own


def check_certificates(cluster: Cluster, settings: CtlSettings) -> Iterator[Finding]:
    """Reports until when the certificate of each member is valid."""
    for member in cluster.members:
        if member.status is None or not member.url.startswith("https://"):
            continue
        from cryptography import x509  # only here: it takes a while to import

        endpoint = Endpoint.parse(member.url)
        try:
            pem = ssl.get_server_certificate(
                (endpoint.host, endpoint.port), timeout=settings.dial_timeout
            )
        except OSError:
            continue
        end = x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc
        days = (end.timestamp() - SystemClock().wall()) / DAY_SECONDS
        text = f"The certificate of member {member.name} is valid until {end:%Y-%m-%d}"
        is_soon = days < EXPIRY_DAYS
        yield Finding(text, "Renew it; the files are read again for new connections" * is_soon)


def check_prefixes(connection: Connection) -> Iterator[Finding]:
    """Reports a prefix that has most of a very large number of keys."""
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
    try:
        count = connection.read(lambda stubs: stubs.kv.Range, request).count
        if count <= MANY_KEYS:
            yield Finding(f"Keys: {count}")
            return
        counts: Counter[bytes] = Counter()
        for number, kv in enumerate(all_keys(connection, b"", keys_only=True)):
            if number == KEYS_COUNTED_MAX:
                break
            counts[b"/".join(kv.key.split(b"/")[:3])] += 1
    except CommandFailed:
        return  # the user may not read everything
    [(prefix, largest)] = counts.most_common(1)
    shown = prefix.decode(errors="backslashreplace")
    if largest > PREFIX_SHARE_MAX * counts.total():
        yield Finding(
            f"{largest / counts.total():.0%} of {count} keys begin with {shown}",
            f"See whether they are all needed: kvctl tree {shlex.quote(shown)}",
        )
    else:
        yield Finding(f"Keys: {count}; no prefix has most of them")
