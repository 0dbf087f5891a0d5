"""Checkpoints, which record a lease's remaining time in the log (spec/lease.md §9, K10)."""

from __future__ import annotations

import pytest

from kvserver.lease.lessor import Lessor
from kvserver.proto import lease_pb2


@pytest.fixture
def lessor() -> Lessor:
    lessor = Lessor(ttl_min=2, checkpoints=True)
    lessor.promote(0.0, 0.0)
    return lessor


def test_lease_with_a_long_ttl_is_checkpointed_once_per_interval(lessor: Lessor) -> None:  # C1
    lessor.grant(1, 1000, 0.0)
    lessor.grant(2, 300, 0.0)
    assert lessor.take_due_checkpoints(299.9, 1000) == []
    assert lessor.take_due_checkpoints(300.5, 1000) == [(1, 700)], "rounded up"
    assert lessor.take_due_checkpoints(301.0, 1000) == []
    assert lessor.checkpoint(1, 700, 301.0)
    assert lessor.take_due_checkpoints(601.0, 1000) == [(1, 399)]


def test_lease_gets_no_checkpoint_shortly_before_expiry(lessor: Lessor) -> None:  # C1
    lessor.grant(1, 550, 0.0)
    assert lessor.take_due_checkpoints(300.0, 10) == [(1, 250)]
    lessor.checkpoint(1, 250, 300.0)
    assert lessor.take_due_checkpoints(600.0, 10) == []


def test_renewed_and_revoked_leases_are_not_checkpointed(lessor: Lessor) -> None:  # C1
    lessor.grant(1, 1000, 0.0)
    lessor.grant(2, 301, 0.0)
    assert lessor.renew(1, 300.0) == 1000
    assert lessor.take_due_checkpoints(300.0, 10) == [(2, 1)]
    lessor.revoke(2)
    assert lessor.take_due_checkpoints(1001.0, 10) == [(1, 299)]


def test_number_of_lease_checkpoints_per_raft_entry_is_limited(lessor: Lessor) -> None:  # C1
    for number in range(1500):
        lessor.grant(number + 1, 1000, 0.0)
    assert len(lessor.take_due_checkpoints(300.0, 1000)) == 1000
    assert len(lessor.take_due_checkpoints(300.0, 1000)) == 500


def test_renewal_does_not_overtake_a_proposed_checkpoint(lessor: Lessor) -> None:
    lessor.grant(1, 1000, 0.0)
    assert lessor.take_due_checkpoints(300.0, 10)
    assert lessor.renew(1, 300.1) is None
    lessor.checkpoint(1, 0, 300.2)
    assert lessor.renew(1, 300.3) == 1000


def test_renewal_waits_until_the_checkpointed_ttl_is_cleared(lessor: Lessor) -> None:  # K10
    lessor.grant(1, 1000, 0.0)
    lessor.checkpoint(1, 700, 300.0)
    assert lease_pb2.Lease.FromString(lessor.record(1)).RemainingTTL == 700
    assert lessor.renew(1, 301.0) is None
    lessor.checkpoint(1, 0, 301.0)
    assert lease_pb2.Lease.FromString(lessor.record(1)).RemainingTTL == 0
    assert lessor.renew(1, 302.0) == 1000
    lessor.demote()
    lessor.promote(400.0, 0.0)
    assert lessor.time_to_live(1, 400.0) == (1000, 1000)


def test_checkpoints_keep_leader_changes_from_extending_a_lease(lessor: Lessor) -> None:
    lessor.grant(1, 1000, 0.0)
    now, left = 0.0, 1000
    for _ in range(4):
        now += 300.0
        for lease_id, remaining in lessor.take_due_checkpoints(now, 10):
            lessor.checkpoint(lease_id, remaining, now)
        lessor.demote()
        lessor.promote(now, 1.0)
        ttl, _ = lessor.time_to_live(1, now)
        assert ttl <= left + 1
        left = ttl


def test_checkpoints_are_disabled_by_default() -> None:
    lessor = Lessor(ttl_min=2)
    lessor.promote(0.0, 0.0)
    lessor.grant(1, 1000, 0.0)
    lessor.checkpoint(1, 800, 1.0)
    assert lessor.take_due_checkpoints(1e6, 10) == []


def test_former_leader_makes_no_checkpoints(lessor: Lessor) -> None:
    lessor.grant(1, 1000, 0.0)
    lessor.demote()
    assert lessor.take_due_checkpoints(1e6, 10) == []
