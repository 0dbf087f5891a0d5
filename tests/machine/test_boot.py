"""The boot check, on machines whose cluster may have been restored. The members are real."""

from __future__ import annotations

import shutil
import signal

import pytest

from kvserver.machine import boot
from kvserver.machine.discovery import running_members
from kvserver.machine.services import MEMBER, start
from tests.machine.local_system import LocalSystem, put, value
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def cluster(systems: list[LocalSystem]) -> list[LocalSystem]:
    """Three machines, just after a power failure."""
    m1, m2, m3, _ = systems
    m1.keydeck(f"init {m1.address}")
    for system in (m2, m3):
        system.keydeck("join", m1.invitation())
    put(m1, "before")
    for system in (m1, m2, m3):
        system.power_off()
    return [m1, m2, m3]


def start_without_quorum(system: LocalSystem) -> None:
    system.start(MEMBER)
    authorities = system.machine.state.authorities
    wait_until(lambda: running_members(authorities, [system.address]), 120, "the peer port")


def is_stopped_by(system: LocalSystem, command: str) -> bool:
    system.cancelled.clear()
    system.keydeck(command)
    return MEMBER in system.cancelled


def test_old_member_stays_stopped_although_the_restored_one_is_slow(cluster, monkeypatch) -> None:
    m1, m2, m3 = cluster
    m1.keydeck(f"restore --local --yes --lost {m2.address},{m3.address}")

    # The restored member responds only after the first round of questions.
    m1.signal(MEMBER, signal.SIGSTOP)
    with monkeypatch.context() as patch:
        decide = boot._decide
        resume = lambda: m1.signal(MEMBER, signal.SIGCONT)  # noqa: E731
        patch.setattr(boot, "_decide", lambda machine: decide(machine) or resume())
        assert is_stopped_by(m2, "refresh --boot")

    # Starting the member by hand overrides the check.
    start_without_quorum(m2)
    assert not is_stopped_by(m2, "refresh")

    # An old member without a quorum doesn't show that the old cluster is in use.
    assert is_stopped_by(m3, "refresh --boot")

    # At the next boot, the check crashes or gets no response. The timer asks again.
    m2.power_off()
    shutil.rmtree(m2.root / "run")
    (m2.root / "run").mkdir()
    start_without_quorum(m2)
    assert is_stopped_by(m2, "refresh")

    # An old cluster that serves clients is left alone.
    start(m3.machine, MEMBER)
    wait_until(lambda: m2.is_ready(MEMBER), 120, "the old cluster")
    m3.power_off()
    assert not is_stopped_by(m3, "refresh --boot")
    (m2.root / "run/keydeck.replaced").unlink()
    assert not is_stopped_by(m2, "refresh")


def test_cluster_returns_after_a_power_failure_with_one_machine_off(cluster, monkeypatch) -> None:
    m1, m2, m3 = cluster
    monkeypatch.setattr(boot, "ASK_SECONDS", 1)
    assert "the member starts" in m1.keydeck("refresh --boot")
    start_without_quorum(m1)
    assert not is_stopped_by(m1, "refresh")
    assert not is_stopped_by(m2, "refresh --boot")
    start(m2.machine, MEMBER)
    assert value(m2) == "before"

    # A machine that finds its cluster doesn't wait.
    assert m3.keydeck("refresh --boot") == ""
    assert not m1.cancelled and not m3.cancelled
