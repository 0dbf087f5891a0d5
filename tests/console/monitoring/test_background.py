"""Only the holder of the lease runs background tasks, and stalled tasks are detected."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db import OperationalError
from django.utils.timezone import now

from console.models import BackgroundLease, Heartbeat
from console.monitoring import background
from console.monitoring.background import Lease, exclusive, stalled_tasks
from tests.console.support.clock import YEARS, clock_ahead

pytestmark = pytest.mark.django_db

LONG_AGO = now() - timedelta(hours=1)


@pytest.fixture
def lease(monkeypatch) -> Lease:
    monkeypatch.setattr(background, "VALID_SECONDS", 600)
    monkeypatch.setattr(background, "TAKEOVER_SECONDS", 900)
    monkeypatch.setattr(background, "lease", Lease())
    return background.lease


def holders(*leases: Lease) -> list[bool]:
    for lease in leases:
        lease.renew()
    return [lease.is_held for lease in leases]


def test_lease_changes_hands_only_after_expiry_or_release(lease: Lease) -> None:
    other = Lease()
    assert holders(lease, other) == [True, False]
    assert holders(other, lease) == [False, True]
    BackgroundLease.objects.update(renewed_at=LONG_AGO)
    assert holders(other, lease) == [True, False]
    other.release()
    assert holders(lease, other) == [True, False]


def test_failed_renewal_gives_up_the_lease(lease: Lease, monkeypatch) -> None:
    def fail() -> bool:
        raise OperationalError

    lease.renew()
    monkeypatch.setattr(lease, "_claim", fail)
    with pytest.raises(OperationalError):
        lease.renew()
    assert (lease.is_held, lease.held_seconds) == (False, 0)


def test_task_runs_only_with_the_lease(lease: Lease) -> None:
    runs = []
    run = exclusive("tests", lambda: 1, lambda: runs.append(None))._task
    run()
    assert not runs
    lease.renew()
    run()
    assert len(runs) == 1


def test_failing_task_is_stalled_until_it_succeeds(lease: Lease) -> None:
    results = [None]
    run = exclusive("tests", lambda: 1, results.pop)._task
    lease.renew()
    run()
    assert stalled_tasks() == []
    Heartbeat.objects.update(due_at=LONG_AGO)
    lease.renew()
    with pytest.raises(IndexError):
        run()
    assert stalled_tasks() == ["tests"]
    results.append(None)
    run()
    assert stalled_tasks() == []


def test_downtime_of_the_console_is_not_a_stall(lease: Lease) -> None:
    exclusive("tests", lambda: 1, lambda: None)
    for task in ("tests", "task of an older version"):
        Heartbeat.objects.create(task=task, due_at=LONG_AGO)
    lease.renew()
    assert stalled_tasks() == []
    assert [beat.task for beat in Heartbeat.objects.all()] == ["tests"]


def test_lease_of_a_crashed_process_expires_after_the_clock_was_set_back(lease: Lease) -> None:
    with clock_ahead(YEARS):
        Lease().renew()
    assert holders(lease) == [False]
    with clock_ahead(timedelta(seconds=background.TAKEOVER_SECONDS + 1)):
        assert holders(lease) == [True]


@pytest.mark.parametrize("difference", [timedelta(seconds=5), timedelta(seconds=-5), YEARS])
def test_lease_keeps_one_holder_while_the_clocks_differ(lease: Lease, difference) -> None:
    other = Lease()
    for _ in range(3):
        with clock_ahead(difference):
            lease.renew()
        other.renew()
        assert (lease.is_held, other.is_held) == (True, False)


def test_future_lease_with_another_key_does_not_prevent_a_start(lease: Lease, settings) -> None:
    with clock_ahead(YEARS):
        lease.renew()
        settings.SECRET_KEY = "another"
        assert background.holder_with_other_key() == lease.process
    assert background.holder_with_other_key() is None


def test_failing_task_is_stalled_after_the_clock_was_set_back(lease: Lease) -> None:
    run = exclusive("tests", lambda: 1, [None].pop)._task
    lease.renew()
    with clock_ahead(YEARS):
        run()
    with pytest.raises(IndexError):
        run()
    with clock_ahead(timedelta(seconds=background.STALL_SECONDS + 1)):
        assert stalled_tasks() == ["tests"]


def test_task_is_stalled_only_if_it_stays_overdue_after_the_clock_was_set_forwards(lease) -> None:
    lease.renew()
    exclusive("tests", lambda: 1, lambda: None)._task()
    for seconds, stalled in ((0, []), (background.STALL_SECONDS + 1, ["tests"])):
        with clock_ahead(YEARS + timedelta(seconds=seconds)):
            lease.renew()
            assert stalled_tasks() == stalled
