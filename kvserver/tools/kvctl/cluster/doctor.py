"""`kvctl doctor`, which diagnoses a cluster's problems and suggests fixes.

A *finding* is the result of one check, good or bad. Most checks are in `admin/health`. This module
adds the check of the backup, and prints all findings. On a machine of `keydeck init`, it
also checks the machine's timer, and looks for a second cluster.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence

import click

from kvserver import guides
from kvserver.admin.health.cluster_checks import check_revision_mismatch
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.model import Finding, Severity
from kvserver.admin.health.revision_check import (
    check_hashes,
    check_key_counts,
    find_revision_mismatch,
)
from kvserver.admin.health.second_cluster import find_second_cluster
from kvserver.client import ClientConfig
from kvserver.client.waiting import in_thread
from kvserver.errors import KeydeckError
from kvserver.platform.clock import SystemClock
from kvserver.tools.cli.arguments import EXIT_FAILED
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    ctl_command,
    with_members_trusted,
)

BACKUP_AGE_SECONDS_MAX = 60
BACKUP_READ_SECONDS = 30
REFRESH = "keydeck-refresh"


@ctl_command(
    "doctor",
    help="Look for problems in the cluster, and suggest fixes. It checks quorum, alarms, space, "
    "slow disks and networks, clocks, versions, certificates, compaction, unprotected ports, wrong "
    "URLs, unfinished setup steps, and members with different data. The exit code is 1 "
    "if there is a problem.",
)
@click.option(
    "--backup",
    default="",
    envvar="KEYDECK_BACKUP_URL",
    metavar="URL",
    help="also check this continuous backup",
)
def doctor(settings: CtlSettings, backup: str) -> None:
    # Imported here, because the slow import would delay `kvctl --help`.
    from kvserver.admin.health.doctor_checks import examine

    connection = Connection(settings, signs_in=False)
    if settings.insecure_skip_tls_verify:
        connection.client = with_members_trusted(connection.client)
    config = connection.client.config
    cluster_id = _cluster_id_of_machine(config)
    second_cluster = None
    if cluster_id:
        former_urls = filter(None, os.environ.get("KEYDECK_FORMER_ENDPOINTS", "").split(","))
        second_cluster = find_second_cluster(config, cluster_id, former_urls)
    health = examine(connection.client, settings.command_timeout, cluster_id, second_cluster)
    findings = list(health.findings)
    if cluster_id:
        findings += check_refresh(_unit_state(f"{REFRESH}.timer"), _unit_state(REFRESH))
    if health.has_quorum and health.leader:
        differences = [
            *check_key_counts(connection.client, health),
            *check_revision_mismatch(find_revision_mismatch(connection.client, health)),
        ]
        findings = [*(differences or check_hashes(connection.client, health)), *findings]
    if backup:
        findings.append(check_backup(backup, cluster_id))
    findings.sort(key=lambda finding: -finding.severity)
    connection.output.show(_lines(findings), data=[_fields(finding) for finding in findings])
    if any(finding.severity is not Severity.OK for finding in findings):
        click.get_current_context().exit(EXIT_FAILED)


def _cluster_id_of_machine(config: ClientConfig) -> int:
    """Return the ID of this machine's cluster, which `keydeck init` has put into kvctl's defaults.
    Return 0 on other machines, or if the user has chosen the endpoints of another cluster."""
    members = os.environ.get("KEYDECK_ENDPOINTS", "").split(",")
    if any(str(endpoint) in members for endpoint in config.endpoints):
        return int(os.environ.get("KEYDECK_CLUSTER_ID", "0"), 16)
    return 0


def _unit_state(unit: str) -> str:
    command = ["systemctl", "is-active", unit]
    return subprocess.run(command, capture_output=True, text=True).stdout.strip()


def check_refresh(timer_state: str, service_state: str) -> Iterator[Finding]:
    """Report if `keydeck refresh` doesn't work on this machine. The states are systemd's."""
    if timer_state != "active":
        summary = "The timer of `keydeck refresh` is stopped on this machine."
        command = f"systemctl enable --now {REFRESH}.timer"
    elif service_state == "failed":
        summary = "The last `keydeck refresh` on this machine has failed."
        command = f"journalctl -u {REFRESH} -n 20"
    else:
        return
    advice = "Without it, this machine's certificates expire, and it misses changes of the members."
    yield Finding(
        FindingId.REFRESH_FAILED, Severity.WARN, "Refresh failed", summary, advice, command
    )


def _lines(findings: Sequence[Finding]) -> Iterator[str]:
    for finding in findings:
        if finding.severity is not Severity.OK:
            yield f"✗ {finding.summary}"
        elif finding.advice:
            yield f"· {finding.summary}"
        else:
            yield f"✓ {finding.summary}"
        yield from (f"  → {text}" for text in (finding.advice, finding.command) if text)
        if finding.severity is not Severity.OK and sys.stdout.isatty():
            yield f"  → Guide: {guides.command(guides.for_finding(finding.id))}"


def _fields(finding: Finding) -> dict[str, object]:
    advice = {"fix": finding.advice, "command": finding.command}
    fields: dict[str, object] = {
        "id": finding.id.value,
        "severity": finding.severity.label,
        "ok": finding.severity is Severity.OK,
        "finding": finding.summary,
    }
    return fields | {name: text for name, text in advice.items() if text}


def check_backup(url: str, cluster_id: int = 0) -> Finding:
    """Check that the continuous backup at `url` can restore a recent moment. `cluster_id` is the ID
    of this machine's cluster of `keydeck init`, or 0."""
    from kvserver.backup import coverage_of, open_target, read_catalog

    advice = "Check that `kvctl backup run` is running, and read its log."
    if cluster_id:
        advice = (
            f"On {os.environ.get('KEYDECK_CONSOLE_ADDRESS')}, read `journalctl -u keydeck-backup`; "
            "`keydeck init` there starts the backup again. If that machine is no longer a member, "
            "run `keydeck init` on another member."
        )
    try:
        catalog = in_thread(lambda: read_catalog(open_target(url))).result(BACKUP_READ_SECONDS)
        period = catalog.newest()
        problem = coverage_of(catalog).damage or period.users_problem(SystemClock().wall())
    except (KeydeckError, TimeoutError) as error:
        reason = str(error) or f"no response for {BACKUP_READ_SECONDS} s"
        summary = f"The backup at {url} can't be read: {reason}"
        advice = f"Check that this machine has access to the storage. {advice}"
        return Finding(FindingId.BACKUP_FAILED, Severity.DANGER, "Backup failed", summary, advice)
    if cluster_id and period.cluster_id != cluster_id:
        advice = (
            "If a restore has replaced that cluster and it is stopped, run `keydeck init` on the "
            "console's machine. Otherwise, see `kvctl guide alerts two-clusters`."
        )
        summary = (
            f"The backup at {url} ends with the data of another cluster, {period.cluster_id:x}."
        )
        return Finding(FindingId.BACKUP_FAILED, Severity.DANGER, "Backup failed", summary, advice)
    age_seconds = max(0, SystemClock().wall() - period.end)
    revision = period.last_revision
    summary = f"The backup at {url} ends with revision {revision}, {age_seconds:.0f} s ago."
    if age_seconds > BACKUP_AGE_SECONDS_MAX:
        return Finding(FindingId.BACKUP_OVERDUE, Severity.DANGER, "Backup overdue", summary, advice)
    if problem:
        summary = f"The backup at {url} is incomplete: {problem}."
        return Finding(FindingId.BACKUP_FAILED, Severity.DANGER, "Backup failed", summary, advice)
    # `candidates` has one period for each timeline. With several, the user must choose.
    if len(catalog.candidates) > 1:
        ended_period = catalog.candidates[-2]
        summary += (
            f" Timeline {ended_period.timeline} has ended at revision "
            f"{ended_period.last_revision}, so a restore needs --timeline."
        )
        advice = "Check whether the cluster has lost data. If not, delete the older timelines."
        command = f"kvctl backup list {shlex.quote(url)}"
        return Finding(
            FindingId.NEW_TIMELINE, Severity.WARN, "New timeline", summary, advice, command
        )
    return Finding(FindingId.BACKUP, Severity.OK, "Backup", summary)
