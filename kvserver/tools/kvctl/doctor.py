"""`kvctl doctor`, which diagnoses a cluster's problems and suggests fixes."""

from __future__ import annotations

import shlex
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

import click

from kvserver import guides
from kvserver.admin.diagnosis import Finding, Health, Severity, diagnose
from kvserver.admin.revision_check import check_revisions
from kvserver.client import CallFailed, Client, Endpoint
from kvserver.platform.clock import SystemClock
from kvserver.tools.cli.arguments import EXIT_FAILED
from kvserver.tools.kvctl.connection import Connection, CtlSettings, ctl_command
from kvserver.tools.kvctl.ranges import all_keys

RETRY_SECONDS = 0.5
KEYS_COUNTED_MAX = 1_000_000
MANY_KEYS = 100_000
PREFIX_SHARE_MAX = 0.5


@ctl_command(
    "doctor",
    arguments=" ",
    help="Look for problems: quorum, alarms, space, slow disks and networks, clocks, versions, "
    "certificates and prefixes with very many keys. Each problem comes with advice. The exit code "
    "is 1 if there is a problem.",
)
def doctor(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    connection = Connection(settings, signs_in=False)
    health = examine(connection.client, settings.command_timeout)
    findings = list(health.findings)
    if health.has_quorum and health.leader:
        findings = [*check_revisions(connection.client, health), *findings]
        findings += check_prefixes(connection)
    connection.output.show(_lines(findings), data=[_fields(finding) for finding in findings])
    if any(finding.severity is not Severity.OK for finding in findings):
        click.get_current_context().exit(EXIT_FAILED)


def _lines(findings: Sequence[Finding]) -> Iterator[str]:
    for finding in findings:
        yield f"{'✓' if finding.severity is Severity.OK else '✗'} {finding.summary}"
        yield from (f"  → {text}" for text in (finding.advice, finding.command) if text)
        if finding.severity is not Severity.OK and sys.stdout.isatty():
            yield f"  → Guide: {guides.command(guides.for_finding(finding.id))}"


def _fields(finding: Finding) -> dict[str, object]:
    advice = {"fix": finding.advice, "command": finding.command}
    return {
        "id": finding.id,
        "severity": finding.severity.label,
        "ok": finding.severity is Severity.OK,
        "finding": finding.summary,
    } | {name: text for name, text in advice.items() if text}


def examine(client: Client, seconds: float) -> Health:
    """Diagnose the cluster, including metrics and certificates. First waits briefly for a running
    leader election to end."""
    # These take a while to import, which other commands shouldn't pay for.
    from kvserver.admin.endpoint_guard import EndpointGuard
    from kvserver.admin.metrics import LAST_REPAIR, LATENCIES, QUOTA, read_metrics
    from kvserver.admin.observer import Observer, certificate_end

    observer = Observer(client, guard=EndpointGuard(client))
    observation = observer.observe(seconds)
    while diagnose(observation).has_finding("election"):
        threading.Event().wait(RETRY_SECONDS)
        observation = observer.observe(seconds)
    members, certificate_ends = list(observation.members), {}
    for index, member in enumerate(members):
        if not member.status or not member.reached_at.startswith("http"):
            continue
        endpoint = Endpoint.parse(member.reached_at)
        with suppress(OSError):
            metrics = read_metrics(
                client.config, endpoint, seconds, LAST_REPAIR, QUOTA, *LATENCIES.values()
            )
            offset = metrics.wall_seconds and metrics.wall_seconds - SystemClock().wall()
            p99 = metrics.p99_seconds()
            quota = member.status.db_quota_bytes or int(metrics.total(QUOTA))  # etcd before 3.6
            members[index] = replace(
                member,
                status=replace(member.status, db_quota_bytes=quota),
                p99_seconds=p99,
                clock_offset_seconds=offset,
                last_repair=metrics.last_repair(),
            )
        if endpoint.is_tls and (end := certificate_end(client.config, endpoint, seconds)):
            certificate_ends[member.reached_at] = end
    return diagnose(replace(observation, members=tuple(members), certificate_ends=certificate_ends))


def check_prefixes(connection: Connection) -> Iterator[Finding]:
    """Yield a warning if the cluster has very many keys and most of them are in one folder."""
    try:
        count = connection.client.range("", prefix=True, count_only=True).count
        if count <= MANY_KEYS:
            yield Finding("keys", Severity.OK, "Keys", f"Keys: {count}")
            return
        counts: Counter[bytes] = Counter()
        for number, kv in enumerate(all_keys(connection, b"", keys_only=True)):
            if number == KEYS_COUNTED_MAX:
                break
            counts[b"/".join(kv.key.split(b"/")[:-1][:3])] += 1
    except CallFailed:
        return  # the user may not read everything
    [(prefix, largest)] = counts.most_common(1)
    shown = prefix.decode(errors="backslashreplace")
    if prefix and largest > PREFIX_SHARE_MAX * counts.total():
        yield Finding(
            "large-prefix",
            Severity.WARN,
            "Large prefix",
            f"{largest / counts.total():.0%} of {count} keys begin with {shown}",
            "Check whether they are all needed.",
            f"kvctl tree {shlex.quote(shown)}",
        )
    else:
        yield Finding("keys", Severity.OK, "Keys", f"Keys: {count}")
