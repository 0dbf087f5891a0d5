"""/metrics has every metric of real etcds, with its type, labels and buckets (spec/observability.md
§2), and every metric used by etcd's official alert rules and dashboards (§2.8).
"""

from __future__ import annotations

import re
import urllib.request
from dataclasses import dataclass, field

import grpc
import pytest

from kvserver.proto import rpc_pb2
from tests.compat.members import StartMember
from tests.support import grpc_stubs
from tests.support.programs.etcd_binaries import EtcdRelease, releases

LEFT_OUT = {
    "go_": "the Go runtime",
    "etcd_debugging_store_reads_": "v2 API, removed in 3.6",
    "etcd_debugging_store_writes_": "v2 API, removed in 3.6",
}
"""Prefixes of metrics that Keydeck doesn't have, with the reason."""

ALERTS = {
    "etcdMembersDown": ("up", "etcd_network_peer_sent_failures_total"),
    "etcdInsufficientMembers": ("up",),
    "etcdNoLeader": ("etcd_server_has_leader",),
    "etcdHighNumberOfLeaderChanges": ("etcd_server_leader_changes_seen_total",),
    "etcdHighNumberOfFailedGRPCRequests": ("grpc_server_handled_total",),
    "etcdGRPCRequestsSlow": ("grpc_server_handling_seconds_bucket",),
    "etcdMemberCommunicationSlow": ("etcd_network_peer_round_trip_time_seconds_bucket",),
    "etcdHighNumberOfFailedProposals": ("etcd_server_proposals_failed_total",),
    "etcdHighFsyncDurations": ("etcd_disk_wal_fsync_duration_seconds_bucket",),
    "etcdHighCommitDurations": ("etcd_disk_backend_commit_duration_seconds_bucket",),
    "etcdDatabaseQuotaLowSpace": (
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_server_quota_backend_bytes",
    ),
    "etcdExcessiveDatabaseGrowth": (
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_server_quota_backend_bytes",
    ),
    "etcdDatabaseHighFragmentationRatio": (
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "etcd_mvcc_db_total_size_in_bytes",
    ),
}
DASHBOARD = (
    "etcd_server_has_leader",
    "grpc_server_started_total",
    "grpc_server_handled_total",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_debugging_mvcc_db_total_size_in_bytes",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "process_resident_memory_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_sent_bytes_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_leader_changes_seen_total",
    "etcd_network_peer_round_trip_time_seconds_bucket",
)
FROM_PROMETHEUS_ITSELF = {"up"}
WITH_PEERS_ONLY = "etcd_network_peer_"


@dataclass
class Shape:
    """The type, labels and buckets of one metric in /metrics."""

    kind: str
    labels: set[str] = field(default_factory=set)
    buckets: list[float] = field(default_factory=list)
    samples: set[str] = field(default_factory=set)


def families(port: int) -> dict[str, Shape]:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        lines = answer.read().decode().splitlines()
    found: dict[str, Shape] = {}
    shape = Shape("")
    for line in lines:
        if line.startswith("# TYPE "):
            _, _, name, kind = line.split()
            assert name not in found, f"{name} stands twice"
            shape = found[name] = Shape(kind)
        elif not line.startswith("#"):
            labels = re.findall(r'(\w+)="([^"]*)"', line)
            shape.samples.add(re.split(r"[{ ]", line)[0])
            shape.labels.update(name for name, _ in labels)
            shape.buckets += [float(value) for name, value in labels if name == "le"]
    return found


def touch(port: int) -> None:
    """Use every feature once, since some metrics only appear after their first use."""
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        kv, leases = grpc_stubs.KVStub(channel), grpc_stubs.LeaseStub(channel)
        kv.Put(rpc_pb2.PutRequest(key=b"a", value=b"b"))
        kv.Range(rpc_pb2.RangeRequest(key=b"a"))
        leases.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=60))
        grpc_stubs.MaintenanceStub(channel).HashKV(rpc_pb2.HashKVRequest())


@pytest.mark.parametrize("release", releases("3.4", "3.5", "3.7"), indirect=True)
def test_keydeck_exports_every_metric_that_etcd_exports(
    release: EtcdRelease, start_etcd: StartMember, start_subject: StartMember
) -> None:
    ports = []
    for member in (
        start_etcd(release, flags=["--metrics=extensive"]),
        start_subject(flags=["--metrics=extensive"]),
    ):
        touch(member.client_port)
        ports.append(member.client_port)
    theirs, ours = map(families, ports)
    wanted = [name for name in theirs if not name.startswith(tuple(LEFT_OUT))]
    assert len(wanted) > 50
    problems = []
    for name in wanted:
        if name not in ours:
            problems.append(f"{name} is missing")
            continue
        expected, actual = theirs[name], ours[name]
        if expected.kind != actual.kind:
            problems.append(f"{name} is a {actual.kind}, not a {expected.kind}")
        if expected.labels != actual.labels:
            problems.append(f"{name} has labels {actual.labels}, not {expected.labels}")
        if set(expected.buckets) != set(actual.buckets):
            problems.append(f"{name} has buckets {set(actual.buckets) ^ set(expected.buckets)}")
    assert problems == []


def test_keydeck_exports_every_metric_used_by_alert_rules_and_dashboards(
    start_subject: StartMember,
) -> None:
    member = start_subject(flags=["--metrics=extensive"])
    touch(member.client_port)
    ours = families(member.client_port)
    samples = {name for shape in ours.values() for name in shape.samples} | FROM_PROMETHEUS_ITSELF
    required = {name for names in (*ALERTS.values(), DASHBOARD) for name in names}
    assert {name for name in required - samples if not name.startswith(WITH_PEERS_ONLY)} == set()
