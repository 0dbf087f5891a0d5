"""The diagnosis of members that are only slow or far away."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvserver.admin.health import doctor_checks, latency_checks
from kvserver.admin.health.facts import Member
from kvserver.admin.health.model import Finding, Health
from kvserver.client import Client
from kvserver.platform import failpoints
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.backend.api import Pause
from tests.support.members import in_process
from tests.support.members.observations import health_of, responding
from tests.support.members.servers import wait_until

SLOW_COMMIT = "database commit is still running; the disk is slow or the processor is busy"
PUT = rpc.PutRequest(key=b"k")


@pytest.fixture
def release() -> Iterator[threading.Event]:
    """An event for which a test lets the flush thread wait."""
    event = threading.Event()
    yield event
    event.set()
    failpoints.disarm_all()


async def examine(member: in_process.Member) -> Health:
    with Client(f"http://{member.address}") as client:
        return await asyncio.to_thread(doctor_checks.examine, client, 60)


@pytest.mark.integration
async def test_hanging_commit_is_reported_but_changes_no_health_check(
    tmp_path: Path, release: threading.Event
) -> None:
    async with in_process.running(tmp_path, name="m1") as member:
        failpoints.arm_call("beforeCommit", lambda: release.wait(60))
        await member.kv.Put(PUT)
        await asyncio.to_thread(wait_until, lambda: member.log.find(SLOW_COMMIT), 60, "a warning")
        health = await examine(member)
        status, _ = await member.get("/health")
        release.set()
    [finding] = health.problems
    assert finding.summary.startswith("A database commit of m1 has taken")
    assert not health.has_finding("latency")
    assert (status, health.healthy_count, health.rows[0].is_stalled) == (200, 1, False)
    assert member.log.find(SLOW_COMMIT)[0]["local-member-id"] == health.rows[0].member.hex_id


@pytest.mark.integration
async def test_commit_has_no_age_while_a_replaced_file_is_closed(
    tmp_path: Path, release: threading.Event
) -> None:
    class SlowClose:
        def run(self, pause: Pause) -> None:
            release.wait(60)

    async with in_process.running(tmp_path) as member:
        storage = member.server._core.storage
        flushed = asyncio.Event()
        storage.when_durable(flushed.set)
        await flushed.wait()
        storage.close_replaced(SlowClose())
        await member.kv.Put(PUT)
        storage.flush_now()
        _, metrics = await member.get("/metrics")
        release.set()
    assert re.search(r"^keydeck_backend_commit_age_seconds 0(\.0)?$", metrics, re.MULTILINE)


@pytest.mark.integration
async def test_disks_are_not_called_fast_without_a_finished_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor_checks, "INTERVAL_SECONDS", 0.01)
    read = doctor_checks.read_member_metrics

    def put_and_read(*arguments):
        client.put("key", "value")
        return read(*arguments)

    monkeypatch.setattr(doctor_checks, "read_member_metrics", put_and_read)
    monkeypatch.setitem(latency_checks.SLOW_SECONDS, "fsync", 60)  # the test machine may be busy
    async with in_process.running(tmp_path, backend_batch_interval=3600.0) as member:
        with Client(f"http://{member.address}") as client:
            health = await examine(member)
    assert health.problems == []
    [finding] = [finding for finding in health.findings if finding.title == "Disks"]
    assert "too few database commits" in finding.summary


@pytest.mark.parametrize("latency", ["fsync", "commit"])
def test_advice_for_slow_writes_names_the_disk_and_the_processor(latency: str) -> None:
    [finding] = health_of([replace(responding(1), p99_seconds={latency: 0.1})]).problems
    assert "disk" in finding.advice and "CPU" in finding.advice
    assert "disk" not in finding.title


@pytest.mark.parametrize(("age_seconds", "ids"), [(0.9, []), (4, ["slow-commit"])])
def test_running_commit_is_slow_after_a_second(age_seconds: float, ids: list[str]) -> None:
    health = health_of([replace(responding(1), commit_age_seconds=age_seconds)])
    assert [finding.id for finding in health.problems] == ids


def test_only_the_leaders_hanging_commit_is_said_to_stop_all_writes() -> None:
    members = [replace(responding(number), commit_age_seconds=11) for number in (1, 2)]
    leader, follower = health_of(members).problems
    assert leader.id == follower.id == "commit-hangs"
    assert "kvctl move-leader" in leader.advice and "all writes" not in follower.advice


def distant(number: int, round_trip_seconds: float, timeout_seconds: float | None) -> Member:
    return replace(
        responding(number),
        peer_round_trip_seconds=round_trip_seconds,
        election_timeout_seconds=timeout_seconds,
    )


def advised_timeout_seconds(finding: Finding) -> float:
    [milliseconds] = re.findall(r"--election-timeout=(\d+)", finding.advice)
    return int(milliseconds) / 1000


@pytest.mark.parametrize("round_trip_seconds", [0.103, 0.14, 0.2048, 0.21, 0.5, 3.2768])
def test_warning_about_round_trips_ends_when_all_members_have_the_advised_timeout(
    round_trip_seconds: float,
) -> None:
    def problems(near_timeout: float, far_timeout: float) -> list[Finding]:
        members = [distant(1, 0.11, near_timeout), distant(2, round_trip_seconds, far_timeout)]
        return health_of(members).problems

    [advised] = {advised_timeout_seconds(finding) for finding in problems(1, 1)}
    assert 10 * round_trip_seconds <= advised <= 50
    assert problems(1, advised)
    assert not problems(advised, advised)


def test_round_trips_below_100_ms_need_no_other_timeouts() -> None:
    assert not health_of([distant(1, 0.1, 1), distant(2, 0.1, None)]).problems


def test_advice_for_a_distant_etcd_member_names_the_values_that_it_cannot_check() -> None:
    [finding] = health_of([distant(1, 0.14, 3), distant(2, 0.14, None)]).problems
    assert [member.label for member in finding.members] == ["m2"]
    assert "need --heartbeat-interval=300 and --election-timeout=3000" in finding.advice
    assert "doesn't report" in finding.advice
