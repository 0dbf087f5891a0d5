"""The checks of `kvctl doctor` that need more than the members' status."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvserver.admin.health import metrics, observer
from kvserver.admin.health.doctor_checks import (
    AUTO_COMPACTION,
    COMPACTED,
    check_compaction,
    examine,
    usual_round_trip_seconds,
)
from kvserver.admin.health.exposure import check_exposure
from kvserver.admin.health.facts import Member
from kvserver.admin.health.latency_checks import SLOW_SECONDS
from kvserver.admin.health.metrics import LATENCIES, Metrics
from kvserver.backup import delete_timeline, open_target
from kvserver.client import Client
from kvserver.client.key_calls import KeyCalls
from kvserver.tools.kvctl.cluster import doctor
from tests.backup.helpers import write_series, write_users_files
from tests.support.access.certificates import Authority
from tests.support.members.in_process import running
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration


def test_quota_is_read_from_the_metrics_if_the_status_lacks_it(server, monkeypatch) -> None:
    status_of, sizes = observer.status_of, {"db_quota_bytes": 0, "db_size_bytes": 2**40}
    monkeypatch.setattr(observer, "status_of", lambda found: replace(status_of(found), **sizes))
    with Client(server.client_url) as client:
        assert examine(client, 60).has_finding("near-quota")


def test_member_is_not_judged_by_another_members_metrics(server, monkeypatch) -> None:
    other = Metrics.parse('etcd_server_id{server_id="abc"} 1')
    monkeypatch.setattr(metrics, "read_metrics", lambda *_: other)
    with Client(server.client_url) as client:
        [row] = examine(client, 60).rows
    assert row.member.status.server is None


def test_doctor_only_counts_keys(kvctl, done, monkeypatch) -> None:
    done("put", "key", "value")
    real = KeyCalls.read
    counts_only = []

    async def read(client, method, request, *rest):
        if getattr(request, "range_end", b""):
            counts_only.append(request.count_only)
        return await real(client, method, request, *rest)

    monkeypatch.setattr(KeyCalls, "read", read)
    kvctl("doctor")
    assert counts_only == [True]


async def test_certificate_is_read_with_mutual_tls_1_2(tmp_path: Path) -> None:
    authority, urls = Authority(), ("https://127.0.0.1:0",)
    certificate, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    ca, _ = authority.identity.write(tmp_path, "ca")
    files = {"cert_file": str(certificate), "key_file": str(key)}
    flags = {"trusted_ca_file": str(ca), "client_cert_auth": True, "tls_max_version": "TLS1.2"}
    async with running(tmp_path / "data", listen_client_urls=urls, **files, **flags) as member:
        with Client(f"https://{member.address}", ca_file=ca, **files) as client:
            assert (await asyncio.to_thread(examine, client, 60)).has_finding("certificate")


async def test_expiring_peer_certificate_is_reported_until_its_renewal_is_complete(
    tmp_path: Path,
) -> None:
    authority = Authority()
    soon = datetime.now(UTC) + timedelta(days=2)
    certificate, key = authority.issue("old", not_after=soon).write(tmp_path, "peer")
    files = {"peer_cert_file": str(certificate), "peer_key_file": str(key)}
    async with running(tmp_path / "data", **files) as member:
        assert member.log.find("a certificate expires soon")[0]["flag"] == "--peer-cert-file"
        renewed = authority.issue("new")
        with Client(member.address) as client:
            certificate.write_bytes(renewed.certificate)
            health = await asyncio.to_thread(examine, client, 60)
            assert health.has_finding("certificate-expiring")
            assert health.has_finding("wrong-peer-url")
            key.write_bytes(renewed.key)
            health = await asyncio.to_thread(examine, client, 60)
            assert not health.has_finding("certificate-expiring")


def test_users_without_authentication_are_reported(kvctl, done) -> None:
    done("user", "add", "shop", "--no-password")
    result = kvctl("doctor")
    done("user", "delete", "shop")
    assert "✗ Users exist, but authentication is off" in result.out


def test_earlier_writes_give_no_verdict_on_the_disk(kvctl, done) -> None:
    done("put", "a", "b")
    assert "· There were too few writes just now" in kvctl("doctor").out


@pytest.mark.parametrize(
    ("revision", "text", "expected"),
    [
        (50_000, f"{COMPACTED} -1", ["warn"]),
        (50, f"{COMPACTED} 0\n{AUTO_COMPACTION} 0", ["ok"]),
        (50_000, f"{COMPACTED} 0\n{AUTO_COMPACTION} 1", []),
        (50_000, f"{COMPACTED} 7", []),
        (50_000, "", []),
    ],
)
def test_history_that_nothing_compacts_is_reported(revision: int, text: str, expected) -> None:
    findings = check_compaction(revision, [Metrics.parse(text)])
    assert [finding.severity.label for finding in findings] == expected


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://10.0.0.1:2379", ["no-tls", "no-users"]),
        ("https://m1.example.com:2379", ["no-users"]),
        ("http://localhost:2379", []),
        ("http://[::1]:2379", []),
    ],
)
def test_unprotected_network_address_is_reported(server, url: str, expected) -> None:
    with Client(server.client_url) as client:
        findings = check_exposure(client, [Member(1, "m1", False, (url,))])
        assert [finding.id for finding in findings] == expected


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://10.0.0.1:2380", ["open-peer-port"]),
        ("https://10.0.0.1:2380", []),
        ("http://localhost:2380", []),
    ],
)
def test_plain_peer_url_on_the_network_is_reported(server, url: str, expected) -> None:
    member = replace(Member(1, "m1", False, ()), peer_urls=(url,))
    with Client(server.client_url) as client:
        assert [finding.id for finding in check_exposure(client, [member])] == expected


@pytest.mark.parametrize("is_open", [True, False])
async def test_open_listen_urls_are_logged_and_reported(tmp_path, monkeypatch, is_open) -> None:
    """The member advertises loopback, like a container that listens on all addresses."""
    if is_open:
        monkeypatch.setattr("kvserver.config.security.is_on_network", lambda url: True)

    def finding_ids() -> set[str]:
        with Client(member.address) as client:
            return {finding.id for finding in examine(client, 60).findings}

    async with running(tmp_path) as member:
        reported = await asyncio.to_thread(finding_ids)
    risks = {"no-tls", "no-users", "open-peer-port"}
    assert reported & risks == (risks if is_open else set())
    warning = "anyone who can reach this URL can read and change all keys"
    assert bool(member.log.find(warning)) == is_open


def test_missing_backup_is_a_finding(kvctl, tmp_path: Path) -> None:
    result = kvctl("doctor", f"--backup={tmp_path}/missing")
    assert result.out.startswith(f"✗ The backup at {tmp_path}/missing can't be read")


def test_timeline_that_has_ended_is_a_finding_until_it_is_deleted(tmp_path: Path) -> None:
    target = open_target(str(tmp_path))
    write_series(target, 1000, range(116, 117), [116])
    assert doctor.check_backup(target.url).id == "backup-overdue"
    write_series(target, int(time.time()), range(2, 3), [2], timeline=2)
    assert "ended at revision 116" in doctor.check_backup(target.url).summary
    delete_timeline(target, 1, time.time())
    assert doctor.check_backup(target.url).id == "backup"


def test_backup_without_the_current_users_fails_until_they_are_copied(tmp_path: Path) -> None:
    target = open_target(str(tmp_path / "backup"))
    start = int(time.time()) - 705
    series = write_series(target, start, range(2, 73), [2])
    events = f"2@{start} 2 3@{start + 10}"
    write_users_files(target, series, events)
    finding = doctor.check_backup(target.url)
    assert finding.id == "backup-failed" and "snapshots are failing" in finding.summary
    verified = call("backup", "verify", target.url)
    assert verified.code == 1 and "snapshots are failing" in verified.err
    assert call("backup", "verify", target.url, *verified.err.split("`")[1].split()).code == 0
    assert call("backup", "download", target.url, str(tmp_path / "saved.db")).code == 0

    write_users_files(target, series, f"{events} 3")
    assert doctor.check_backup(target.url).id != "backup-failed"
    assert call("backup", "verify", target.url).code == 0


@pytest.mark.parametrize(
    ("fast", "total", "is_slow"), [(90, 100, False), (10, 100, True), (0, 3, False)]
)
def test_network_is_slow_only_if_most_of_many_probes_were(fast, total, is_slow) -> None:
    buckets = {"0.01": fast, "1": total, "+Inf": total}
    name = LATENCIES["network"]
    lines = [f'{name}_bucket{{le="{bound}"}} {count}' for bound, count in buckets.items()]
    metrics = Metrics.parse("\n".join([*lines, f"{name}_count {total}"]))
    assert (usual_round_trip_seconds(metrics) > SLOW_SECONDS["network"]) is is_slow
