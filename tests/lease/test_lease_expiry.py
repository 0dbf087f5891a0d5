"""Deadlines on the primary: renewal, time to live, expiry, promotion (spec/lease.md §5-§10)."""

from __future__ import annotations

from collections import Counter

import pytest

from kvserver.errors import Code
from kvserver.lease.deadlines import Deadlines, spread
from kvserver.lease.errors import NotPrimary
from kvserver.lease.lease import Lease
from kvserver.lease.lessor import Lessor


@pytest.fixture
def lessor() -> Lessor:
    lessor = Lessor(ttl_min=2)
    lessor.promote(0.0, 1.0)
    return lessor


def test_renewal_restores_the_full_ttl(lessor: Lessor) -> None:  # K2
    lessor.grant(101, 60, 10.0)
    assert lessor.renew(101, 50.0) == 60
    assert lessor.time_to_live(101, 50.5) == (59, 60)
    assert lessor.take_due(70.1, 10) == []
    assert lessor.take_due(110.0, 10) == [101]


def test_renewal_of_an_unknown_lease_returns_zero(lessor: Lessor) -> None:  # case 18, K3
    assert lessor.renew(555, 0.0) == 0
    assert lessor.renew(0, 0.0) == 0


def test_lease_that_is_revoked_out_of_turn_is_due_only_once(lessor: Lessor) -> None:  # K4
    lessor.grant(5, 10, 0.0)
    lessor.grant(6, 10, 0.0)
    lessor.renew(6, 1.0)
    assert not lessor.take_if_due(6, 10.5)
    assert lessor.take_if_due(6, 12.0)
    assert lessor.take_due(12.0, 10) == [5]
    assert not lessor.take_if_due(5, 12.0) and not lessor.take_if_due(6, 12.0)


def test_expired_lease_is_never_renewed(lessor: Lessor) -> None:  # case 34, K4
    lessor.grant(5, 10, 0.0)
    assert lessor.renew(5, 10.01) is None
    assert lessor.take_due(10.01, 10) == [5]
    answered = []
    lessor.when_ended(5, lambda: answered.append(lessor.renew(5, 11.0)))
    assert answered == []
    lessor.revoke(5)
    assert answered == [0]


def test_renewal_of_an_expired_lease_stops_waiting_for_revocation_when_leadership_is_lost(
    lessor: Lessor,
) -> None:  # K4
    lessor.grant(5, 10, 0.0)
    calls = []
    lessor.when_ended(5, lambda: calls.append("demoted"))
    lessor.demote()
    assert calls == ["demoted"]
    lessor.when_ended(5, lambda: calls.append("at once"))
    lessor.promote(100.0, 1.0)
    lessor.when_ended(6, lambda: calls.append("unknown"))
    assert calls == ["demoted", "at once", "unknown"]


def test_time_to_live_reports_remaining_and_granted_seconds(
    lessor: Lessor,
) -> None:  # cases 7, 8, 20, 21, T1, T2
    lessor.grant(400, 2, 0.0)
    seen = [lessor.time_to_live(400, now)[0] for now in (0.1, 0.4, 0.8, 1.2, 1.6, 2.0, 2.4)]
    assert seen == [1, 1, 1, 0, 0, 0, 0]
    assert lessor.time_to_live(400, 3.5) == (-1, 2), "expired, not yet revoked"
    lessor.revoke(400)
    assert lessor.time_to_live(400, 3.5) == (-1, 0)
    assert lessor.time_to_live(555, 0.0) == lessor.time_to_live(0, 0.0) == (-1, 0)


def test_lease_never_expires_before_its_deadline(lessor: Lessor) -> None:  # case 19, E3
    lessor.grant(200, 2, 0.5)
    assert lessor.take_due(2.4999, 10) == []
    assert lessor.take_due(2.5, 10) == [200]


def test_expired_leases_are_returned_in_expiry_order_up_to_a_limit(
    lessor: Lessor,
) -> None:  # case 33, E1
    for number in range(2000):
        lessor.grant(number + 1, 10 + number % 7, 0.0)
    first = lessor.take_due(100.0, 500)
    assert len(first) == 500
    assert [number % 7 for number in (i - 1 for i in first)] == sorted((i - 1) % 7 for i in first)
    rest = [lessor.take_due(100.0, 500) for _ in range(4)]
    assert [len(ids) for ids in rest] == [500, 500, 500, 0]
    assert len({i for ids in (first, *rest) for i in ids}) == 2000


def test_expired_lease_is_reported_again_if_it_was_not_revoked(lessor: Lessor) -> None:  # E2
    lessor.grant(1, 2, 0.0)
    assert lessor.take_due(2.0, 10) == [1]
    assert lessor.take_due(8.9, 10) == []
    assert lessor.take_due(9.0, 10) == [1]
    lessor.revoke(1)
    assert lessor.take_due(50.0, 10) == []


def test_lease_id_can_be_reused_after_revocation(lessor: Lessor) -> None:
    lessor.grant(1, 5, 0.0)
    lessor.revoke(1)
    lessor.grant(1, 60, 1.0)
    assert lessor.take_due(6.0, 10) == []
    assert lessor.take_due(61.0, 10) == [1]


def test_leases_are_listed_by_remaining_time(lessor: Lessor) -> None:  # case 6, L1
    for lease_id, ttl in ((1, 9_000_000_000), (2, 2), (3, 30), (4, 10), (5, 2), (6, 2)):
        lessor.grant(lease_id, ttl, 0.0)
    ids = lessor.leases()
    assert set(ids[:3]) == {2, 5, 6}
    assert ids[3:] == [4, 3, 1]
    lessor.demote()
    assert set(lessor.leases()) == {1, 2, 3, 4, 5, 6}


def test_leases_do_not_expire_on_followers(lessor: Lessor) -> None:  # M1, P3
    lessor.grant(1, 2, 0.0)
    lessor.demote()
    lessor.grant(2, 2, 0.0)
    assert lessor.take_due(1e9, 10) == []
    assert not lessor.is_expired(1, 1e9)
    for ask in (lessor.renew, lessor.time_to_live):
        with pytest.raises(NotPrimary) as caught:
            ask(1, 0.0)
        assert (caught.value.code, caught.value.message) == (Code.UNKNOWN, "not a primary lessor")


def test_becoming_leader_restarts_all_ttls(lessor: Lessor) -> None:  # cases 24, 28, P1
    lessor.grant(1, 30, 0.0)
    lessor.demote()
    lessor.promote(7.0, 1.0)
    assert lessor.time_to_live(1, 7.0) == (31, 30)
    assert lessor.take_due(37.9, 10) == []
    assert lessor.take_due(38.0, 10) == [1]


def test_lease_renewed_soon_after_a_leader_change_expires_on_time(lessor: Lessor) -> None:  # E3
    lessor.grant(1, 30, 0.0)
    lessor.demote()
    lessor.promote(100.0, 5.0)
    assert lessor.renew(1, 101.0) == 30
    assert lessor.take_due(131.0, 10) == [1], "not 135, where the promotion had put it"


def test_new_leader_restores_the_remaining_ttl_from_the_checkpoint(
    lessor: Lessor,
) -> None:  # P1, §9
    lessor.grant(1, 600, 0.0)
    lessor.checkpoint(1, 100, 500.0)
    lessor.demote()
    lessor.promote(500.0, 1.0)
    assert lessor.take_due(600.9, 10) == []
    assert lessor.take_due(601.0, 10) == [1]


def test_new_leader_staggers_the_expiry_times_of_many_leases(lessor: Lessor) -> None:  # P2
    for number in range(5000):
        lessor.grant(number + 1, 10, 0.0)
    lessor.demote()
    lessor.promote(0.0, 0.0)
    ends = dict.fromkeys(range(1, 5001), 10.0)
    now, seen = 0.0, Counter()
    while sum(seen.values()) < 5000:
        for lease_id in lessor.take_due(now, 5000):
            assert now >= ends[lease_id], "never earlier than without spreading"
            seen[int(now)] += 1
            lessor.revoke(lease_id)
        now += 0.1
        assert now < 20.0
    assert max(seen.values()) <= 900
    assert now < 10 + 5000 / 750 + 1.5


def test_new_leader_does_not_stagger_the_expiry_of_fewer_than_a_thousand_leases(
    lessor: Lessor,
) -> None:  # P2
    for number in range(999):
        lessor.grant(number + 1, 10, 0.0)
    lessor.demote()
    lessor.promote(0.0, 0.0)
    assert len(lessor.take_due(10.0, 5000)) == 999


def test_new_leader_does_not_move_lease_deadlines_that_are_far_apart() -> None:  # P2
    times = [(float(second), second) for second in range(3000)]
    assert spread(times, 750) == times
    assert spread([], 750) == []


def test_lease_deadlines_keep_their_order_when_a_new_leader_staggers_them() -> None:
    times = sorted((float(i % 3), i) for i in range(6000))
    after = spread(times, 750)
    assert all(late >= early for (early, _), (late, _) in zip(times, after, strict=True))
    assert after == sorted(after)
    per_second = Counter(int(when) for when, _ in after)
    assert max(per_second.values()) <= 1500


def queue_of(count: int) -> tuple[dict[int, Lease], Deadlines]:
    leases: dict[int, Lease] = {}
    deadlines = Deadlines(leases)
    for number in range(count):
        lease = leases[number] = Lease(10)
        lease.deadline = 10.0
        deadlines.queue(number, lease, 10.0)
    return leases, deadlines


def test_renewal_adds_no_entry_to_the_expiry_heap() -> None:
    leases, deadlines = queue_of(1)
    for tick in range(1000):
        leases[0].deadline = 10.0 + tick
        assert deadlines.take_due(9.0 + tick, 10, 3.0) == []
    assert len(deadlines) == 1
    assert deadlines.take_due(1009.0, 10, 3.0) == [0]


def test_outdated_entries_are_removed_from_the_expiry_heap() -> None:
    leases, deadlines = queue_of(0)
    for number in range(10_000):
        lease = leases[number] = Lease(10)
        lease.deadline = 10.0
        deadlines.queue(number, lease, 10.0)
        if number % 100:
            del leases[number]
    assert len(deadlines) < 1200
    assert len(deadlines.take_due(10.0, 20_000, 3.0)) == 100


def test_granted_renewed_and_revoked_leases_are_counted(
    lessor: Lessor,
) -> None:  # spec/observability.md §2.4
    lessor.grant(1, 10, 0.0)
    lessor.renew(1, 1.0)
    lessor.renew(2, 1.0)
    lessor.revoke(1)
    assert (lessor.granted_total, lessor.renewed_total, lessor.revoked_total) == (1, 1, 1)
