"""Writes that wait while the cluster confirms reads but commits nothing, as with a wrong MTU."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from console.cluster_api import member_metrics
from kvserver.admin.health import doctor_checks, quorum_checks
from kvserver.admin.health.metrics import APPLIED, COMMITTED, FAILED, HAS_LEADER, PENDING, Metrics
from kvserver.admin.health.model import Health, Severity
from kvserver.client import Client
from kvserver.proto import rpc_pb2
from tests.support.members import in_process
from tests.support.members.observations import STATUS, health_of, responding

INDEX = STATUS.raft_index
Script = Callable[[int], Metrics]
"""Returns m1's metrics at a second."""


def metrics(
    pending: int, committed: int = INDEX, unapplied: int = 0, leader: int = 1, failed: int = 0
) -> Metrics:
    values = {
        FAILED: failed,
        PENDING: pending,
        COMMITTED: committed,
        APPLIED: committed - unapplied,
        HAS_LEADER: leader,
    }
    return Metrics.parse("".join(f"# TYPE {n} gauge\n{n} {value}\n" for n, value in values.items()))


@pytest.fixture
def doctor(monkeypatch: pytest.MonkeyPatch) -> Callable[[Script], tuple[Health, int]]:
    """Runs doctor's sampling with a simulated clock; returns the health and the seconds waited."""

    def run(script: Script) -> tuple[Health, int]:
        waits: list[float] = []
        clock = SimpleNamespace(Event=lambda: SimpleNamespace(wait=waits.append))
        monkeypatch.setattr(doctor_checks, "threading", clock)
        monkeypatch.setattr(doctor_checks, "monotonic", lambda: len(waits))
        monkeypatch.setattr(doctor_checks, "read_member_metrics", lambda *_: script(len(waits)))
        client: Any = SimpleNamespace(config=None)
        samplers = [doctor_checks._Sampler(client, responding(1), 5)]
        doctor_checks._sample_disk_latencies(samplers)
        doctor_checks._follow_pending_writes(samplers)
        return health_of([samplers[0].measured_member(), responding(2), responding(3)]), len(waits)

    return run


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(lambda second: metrics(3), id="always"),
        pytest.param(lambda second: metrics(int(second % 4 == 0)), id="with pauses"),
    ],
)
def test_doctor_reports_writes_that_wait_for_ten_seconds(doctor, script: Script) -> None:
    health, seconds = doctor(script)
    [finding] = health.problems
    assert (finding.id, finding.severity, seconds) == ("writes-waiting", Severity.DANGER, 10)
    assert "disks" in finding.advice and "MTU" in finding.advice
    assert health.survives == -1


@pytest.mark.parametrize(
    ("script", "seconds"),
    [
        pytest.param(lambda second: metrics(0), 1, id="idle"),
        pytest.param(lambda second: metrics(5, INDEX + second), 1, id="busy"),
        pytest.param(lambda second: metrics(5, INDEX + second // 8), 8, id="slow disk"),
        pytest.param(lambda second: metrics(5, INDEX + 1), 1, id="doctor's request was committed"),
        pytest.param(lambda second: metrics(5, unapplied=5), 1, id="defragmentation"),
        pytest.param(lambda second: metrics(5, leader=int(second < 2)), 2, id="cut off"),
        pytest.param(lambda second: metrics(int(second == 0)), 10, id="just committed"),
    ],
)
def test_doctor_waits_only_on_suspicion(doctor, script: Script, seconds: int) -> None:
    health, waited = doctor(script)
    assert (health.problems, waited) == ([], seconds)


def console_health(
    readings: Sequence[Metrics], newest_index: int, monkeypatch: pytest.MonkeyPatch
) -> Health:
    reading = member_metrics.Reading()
    for number, each in enumerate(readings):
        reading = reading.followed_by(each, 9.9 * number)
    now = SimpleNamespace(monotonic=lambda: reading.monotonic_seconds + 2)
    monkeypatch.setattr(member_metrics, "time", now)
    first = member_metrics._with_reading(responding(1), reading, frozenset())
    third = replace(responding(3), status=replace(STATUS, raft_index=newest_index))
    return health_of([first, responding(2), third])


def test_console_reports_waiting_writes_until_any_member_commits(monkeypatch) -> None:
    assert not console_health([metrics(1)], INDEX, monkeypatch).problems
    assert console_health([metrics(1)] * 2, INDEX, monkeypatch).are_writes_waiting
    assert not console_health([metrics(1)] * 2, INDEX + 1, monkeypatch).problems


def test_console_remembers_waiting_writes_after_their_clients_gave_up(monkeypatch) -> None:
    assert console_health(
        [metrics(1)] * 2 + [metrics(0)] * 5, INDEX, monkeypatch
    ).are_writes_waiting


@pytest.mark.parametrize(
    "earlier", [metrics(0), metrics(0, INDEX - 1)], ids=["quiet", "right after a commit"]
)
def test_console_notices_a_single_write_that_timed_out_between_two_readings(
    earlier: Metrics, monkeypatch
) -> None:
    readings = [earlier, *[metrics(0, failed=1)] * 3]
    assert console_health(readings, INDEX, monkeypatch).are_writes_waiting


def test_write_that_was_lost_in_a_failover_is_probed_before_it_is_reported(monkeypatch) -> None:
    readings = [metrics(1, INDEX - 1), metrics(0, failed=1), metrics(0, failed=1)]
    health = console_health(readings, INDEX, monkeypatch)
    assert quorum_checks.with_waiting_writes(health.rows, seconds_min=0) and not health.problems
    readings += [metrics(0, INDEX + 1, failed=1)] * 4  # the probe was committed
    health = console_health(readings, INDEX + 1, monkeypatch)
    assert not quorum_checks.with_waiting_writes(health.rows, seconds_min=0)


@pytest.mark.parametrize(
    "readings",
    [
        pytest.param([metrics(0, failed=5)] * 4, id="old failures"),
        pytest.param([metrics(0, INDEX - 3 + n, failed=n) for n in range(4)], id="busy"),
    ],
)
def test_failed_writes_of_a_healthy_cluster_cause_no_probe(readings, monkeypatch) -> None:
    health = console_health(readings, INDEX, monkeypatch)
    assert not quorum_checks.with_waiting_writes(health.rows, seconds_min=0)


@pytest.mark.integration
async def test_doctor_needs_no_other_writer_to_find_that_nothing_is_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor_checks, "STUCK_SECONDS", 1)
    monkeypatch.setattr(quorum_checks, "STUCK_SECONDS", 1)
    # Keydeck answers the real check without writing to its log, unlike etcd.
    monkeypatch.setattr(doctor_checks, "check_exposure", lambda client, _: [client.put("k", "")])
    release = threading.Event()
    async with in_process.running(tmp_path) as member:
        await member.kv.Put(rpc_pb2.PutRequest(key=b"k"))
        member.server._wal_thread.submit(release.wait, lambda _: None)
        try:
            with Client(f"http://{member.address}") as client:
                health = await asyncio.to_thread(doctor_checks.examine, client, 60)
        finally:
            release.set()
    assert health.are_writes_waiting
