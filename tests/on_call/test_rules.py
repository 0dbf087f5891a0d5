"""`promtool test rules` shows that each alert fires for its fault, and that no other does."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
import yaml

from kvserver.admin.health.latency_checks import SLOW_SECONDS
from kvserver.admin.health.storage_checks import QUOTA_SHARE_MAX
from kvserver.limits import PEER_PROBE_FAILURES_WARN
from tests.on_call.deployment import RULES
from tests.support.programs.tools import system_program

ONE, ZERO, ABSENT = "1x60", "0x60", "_x60"
"""The values of a series in each minute of an hour."""
BACKUP = '{job="keydeck-backup", instance="backup"}'
OPERATOR = 'job="keydeck/keydeck-operator", instance="operator"'


def member(metric: str, name: str = "m1", labels: str = "") -> str:
    return f'{metric}{{JOB, instance="{name}", {labels}}}'


def condition(name: str) -> str:
    return f'keydeck_operator_condition{{{OPERATOR}, cluster="prod", condition="{name}"}}'


def down(*names: str) -> dict[str, str]:
    leaders = {member("etcd_server_has_leader", name): ABSENT for name in names}
    return leaders | {member("up", name): ZERO for name in names}


FSYNC = "etcd_disk_wal_fsync_duration_seconds_bucket"
ALARMS = "etcd_debugging_server_alarms"
REPAIRED = "keydeck_last_repair_timestamp_seconds"
CERTIFICATE = member("keydeck_certificate_expiry_timestamp_seconds", labels='flag="peer-cert-file"')
COMPACTS_EARLY = {member("keydeck_auto_compaction_retention_min_seconds"): "300x60"}
PROBES = member("keydeck_peer_failed_probes", labels='Local="a1", Remote="a2"')
LINK = member("etcd_network_active_peers", labels='Local="a1", Remote="a2"')
REVERSE_LINK = member("etcd_network_active_peers", "m2", 'Local="a2", Remote="a1"')
DISK_FREE = member("keydeck_disk_free_bytes", labels='disk="data"')
FAILING = f"{PEER_PROBE_FAILURES_WARN}x60"
HEALTHY = {
    PROBES: f"{PEER_PROBE_FAILURES_WARN - 1}x60",
    LINK: ONE,
    REVERSE_LINK: ONE,
    DISK_FREE: "200x60",
    member("keydeck_disk_needed_bytes", labels='disk="data"'): "164x60",
    CERTIFICATE: f"{22 * 86400}x60",
    **{member("up", name): ONE for name in ("m1", "m2", "m3")},
    **{member("etcd_server_has_leader", name): ONE for name in ("m1", "m2", "m3")},
    member("etcd_server_quota_backend_bytes"): "1000x60",
    member("etcd_mvcc_db_total_size_in_bytes"): "700x60",
    member("etcd_mvcc_db_total_size_in_use_in_bytes"): "100x60",
    member("etcd_server_leader_changes_seen_total"): "9x60",
    member("etcd_server_proposals_failed_total"): "9x60",
    member(FSYNC, labels='le="0.008"'): "0+100x60",
    member(FSYNC, labels='le="0.512"'): "0+100x60",
    member(FSYNC, labels='le="+Inf"'): "0+100x60",
    'etcd_server_has_leader{job="etcd-other", instance="other"}': ONE,
    'up{job="unrelated", instance="other"}': ZERO,
    f"up{BACKUP}": ONE,
    f"keydeck_backup_lag_seconds{BACKUP}": "2x60",
    f"up{{{OPERATOR}}}": ONE,
    f"keydeck_operator_clusters{{{OPERATOR}}}": ONE,
    **{condition(name): ONE for name in ("Available", "BackupFresh")},
    **{condition(name): ZERO for name in ("Split", "QuorumLost", "Degraded")},
}
FAULTS: list[tuple[dict[str, str], list[str]]] = [
    ({}, []),
    ({member("etcd_server_quota_backend_bytes"): "-1x60"}, []),
    (down("m1"), ["EtcdMemberDown warning m1"]),
    ({member("keydeck_repairing"): ONE}, ["EtcdMemberDown warning m1"]),
    (down("m1", "m2", "m3"), [f"EtcdQuorumLost critical m{number}" for number in (1, 2, 3)]),
    (
        down("m2", "m3") | {member("etcd_server_has_leader"): ZERO},
        ["EtcdNoLeader critical m1", "EtcdQuorumLost critical m2", "EtcdQuorumLost critical m3"],
    ),
    (
        down("m2", "m3") | {member("etcd_server_is_learner"): ONE},
        ["EtcdQuorumLost critical m2", "EtcdQuorumLost critical m3"],
    ),
    ({member(ALARMS, labels='alarm_type="NOSPACE"'): ONE}, ["EtcdDatabaseFull critical m1"]),
    (  # etcd counts the refused writes
        {
            member(ALARMS, labels='alarm_type="NOSPACE"'): "2+9x60",
            member("etcd_mvcc_db_total_size_in_bytes"): "1020x60",
        },
        ["EtcdDatabaseFull critical m1", "EtcdDatabaseNearlyFull warning m1"],
    ),
    ({member(ALARMS, labels='alarm_type="NOSPACE"'): "716x60"}, []),  # etcd, after disarming
    ({member(ALARMS, labels='alarm_type="CORRUPT"'): ONE}, ["EtcdDataCorrupt critical m1"]),
    ({member("etcd_mvcc_db_total_size_in_bytes"): "900x60"}, ["EtcdDatabaseNearlyFull warning m1"]),
    (
        {member("etcd_mvcc_db_total_size_in_use_in_bytes"): "100+1x60"},
        ["EtcdDatabaseFillsUpSoon warning m1"],
    ),
    (COMPACTS_EARLY | {member("etcd_mvcc_db_total_size_in_use_in_bytes"): "500+1x60"}, []),
    (
        COMPACTS_EARLY | {member("etcd_mvcc_db_total_size_in_use_in_bytes"): "700+1x60"},
        ["EtcdDatabaseFillsUpSoon warning m1"],
    ),
    ({member(FSYNC, labels='le="0.008"'): "0+90x60"}, ["EtcdSlowDisk warning m1"]),
    (
        {member("etcd_server_leader_changes_seen_total"): "0+1x60"},
        ["EtcdManyLeaderChanges warning m1"],
    ),
    ({member("etcd_server_proposals_failed_total"): "0+1x60"}, ["EtcdProposalsFail warning m1"]),
    ({PROBES: FAILING}, ["KeydeckNewConnectionsFail warning m1"]),
    ({PROBES: FAILING, LINK: ZERO}, ["KeydeckNewConnectionsFail warning m1"]),
    ({PROBES: FAILING, LINK: ZERO, REVERSE_LINK: ABSENT}, []),
    ({DISK_FREE: "100x60"}, ["KeydeckDiskAlmostFull warning m1"]),
    (
        {member("keydeck_quota_user_stopped", name, 'user="batch"'): ONE for name in ("m1", "m2")},
        ["KeydeckUserStopped warning"],
    ),
    ({member(REPAIRED, labels='part="directory"'): ONE}, ["KeydeckMemberRefilled warning m1"]),
    ({member(REPAIRED, labels='part="directory"'): "-86400x60"}, []),
    ({member(REPAIRED, labels='part="log"'): ONE}, []),
    ({CERTIFICATE: f"{20 * 86400}x60"}, ["KeydeckCertificateExpires warning m1"]),
    ({f"keydeck_backup_lag_seconds{BACKUP}": "90x60"}, ["KeydeckBackupBehind critical backup"]),
    ({f"keydeck_backup_timelines{BACKUP}": ONE}, []),
    ({f"keydeck_backup_timelines{BACKUP}": "2x60"}, ["KeydeckBackupNewTimeline warning backup"]),
    ({f"up{BACKUP}": ZERO}, ["KeydeckBackupDown critical backup"]),
    (
        {f"keydeck_operator_reconcile_failures_total{{{OPERATOR}}}": "0+5x60"},
        ["KeydeckOperatorFails warning operator"],
    ),
    ({f"keydeck_operator_clusters{{{OPERATOR}}}": ABSENT}, ["KeydeckOperatorDown critical"]),
    ({condition("Split"): ONE}, ["KeydeckClusterSplit critical operator"]),
    ({condition("QuorumLost"): ONE}, ["KeydeckQuorumLost critical operator"]),
    (
        {condition("Degraded"): ONE, condition("Available"): ZERO},
        ["KeydeckClusterDegraded warning operator", "KeydeckClusterUnavailable critical operator"],
    ),
    ({condition("BackupFresh"): ZERO}, ["KeydeckBackupStale critical operator"]),
]
"""The series that differ from `HEALTHY`, and the name, severity and instance of each alert."""


def sample(alert: str) -> dict[str, object]:
    pairs = zip(("alertname", "severity", "instance"), alert.split(), strict=False)
    labels = ", ".join(f'{name}="{value}"' for name, value in pairs)
    return {"labels": f"{{{labels}}}", "value": 1}


@pytest.mark.parametrize(
    "job", ['job="etcd"', 'job="keydeck"', 'job="a/b", namespace="a", keydeck_dev_cluster="prod"']
)
def test_each_fault_fires_exactly_its_alerts(job: str, tmp_path: Path) -> None:
    firing = 'count by(alertname, severity, instance) (ALERTS{alertstate="firing"})'
    tests = []
    for fault, alerts in FAULTS:
        series = [
            {"series": name.replace("JOB", job), "values": values}
            for name, values in (HEALTHY | fault).items()
        ]
        query = {"expr": firing, "eval_time": "55m", "exp_samples": list(map(sample, alerts))}
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [query]})
    path = tmp_path / "tests.yaml"
    path.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": tests}))
    subprocess.run([system_program("promtool"), "test", "rules", path], check=True)


def test_every_rule_has_a_fault() -> None:
    tested = {alert.split()[0] for _, alerts in FAULTS for alert in alerts}
    assert tested == set(re.findall(r"- alert: (\w+)", RULES.read_text()))


@pytest.mark.parametrize(
    ("alert", "limit"),
    [("EtcdSlowDisk", SLOW_SECONDS["fsync"]), ("EtcdDatabaseNearlyFull", QUOTA_SHARE_MAX)],
)
def test_rule_has_the_limit_of_the_diagnosis(alert: str, limit: float) -> None:
    rules = yaml.safe_load(RULES.read_text())["groups"][0]["rules"]
    [rule] = [rule for rule in rules if rule.get("alert") == alert]
    assert rule["expr"].endswith(f" > {limit}")
