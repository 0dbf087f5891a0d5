"""Auto-compaction with simulated time (spec/kv.md §10)."""

from kvserver.member.maintenance.auto_compaction import (
    EarlyCompactor,
    PeriodicCompactor,
    RevisionCompactor,
)


def run_periodic(retention: float, seconds: float, *, is_leader: bool = True) -> list[tuple]:
    """Run a periodic compactor with one write per second, starting at revision 100. Return the time
    and revision of each compaction."""
    compactor = PeriodicCompactor(retention, now=0.0)
    found = []
    tenths = round(seconds * 10)
    for tick in range(tenths + 1):
        now = tick / 10
        revision = compactor.due(now, 100 + int(now), is_leader)
        if revision is not None:
            compactor.done(now, revision)
            found.append((now, revision))
    return found


def test_periodic_compactor_compacts_to_the_revision_of_one_retention_period_ago() -> None:
    """With a retention of 5 s, the startup revision is compacted after 5 s, and then a newer one
    every 5 s (A3)."""
    found = run_periodic(5.0, 16.0)
    assert found[0] == (5.0, 100)
    times = [time for time, _ in found]
    assert times == [5.0, 10.0, 15.0]
    for time, revision in found[1:]:
        assert 5.0 <= time - (revision - 100) <= 6.5, "about eleven steps of half a second earlier"


def test_periodic_compactor_runs_hourly_if_the_retention_is_long() -> None:
    compactor = PeriodicCompactor(24 * 3600.0, now=0.0)
    assert compactor.step_seconds == 360.0
    found = []
    for step in range(27 * 10 + 1):
        now = step * 360.0
        revision = compactor.due(now, step + 1, True)
        if revision is not None:
            compactor.done(now, revision)
            found.append(now / 3600)
    assert found == [24.0, 25.0, 26.0, 27.0]


def test_compactor_on_a_follower_records_revisions_but_does_not_compact() -> None:
    assert run_periodic(5.0, 30.0, is_leader=False) == []


def test_same_revision_is_not_compacted_twice() -> None:
    compactor = PeriodicCompactor(5.0, now=0.0)
    found = []
    for tick in range(400):
        revision = compactor.due(tick / 10, 7, True)
        if revision is not None:
            compactor.done(tick / 10, revision)
            found.append(revision)
    assert found == [7]


def test_failed_compaction_is_retried() -> None:
    compactor = PeriodicCompactor(5.0, now=0.0)
    tries = [t / 10 for t in range(70) if compactor.due(t / 10, t + 1, True) is not None]
    assert tries == [5.0, 5.5, 6.0, 6.5]


def test_auto_compaction_in_revision_mode_keeps_the_newest_revisions() -> None:
    """A4: retention 10 at revision 51 compacts to 41 five minutes after the start."""
    compactor = RevisionCompactor(10, now=0.0)
    assert compactor.due(299.0, 51, True) is None
    assert compactor.due(300.0, 51, True) == 41
    compactor.done(300.0, 41)
    assert compactor.due(600.0, 51, True) is None, "the same revision again"
    assert compactor.due(900.0, 8, True) is None, "nothing to compact yet"
    assert compactor.due(1200.0, 60, False) is None, "not the leader"


def early_compactions(
    used_shares: list[float], quiet_seconds: int = 1000, has_alarm: bool = False
) -> list[int]:
    """Write one revision a second, with a shortest history of 100 s. After `quiet_seconds`, the
    database has one of `used_shares` in each second. Return the compacted revisions."""
    compactor = EarlyCompactor(100.0)
    compacted = [0]
    for now, share in enumerate([0.1] * quiet_seconds + used_shares, 1):
        compactor.observe(now, now, compacted[-1], share)
        if revision := compactor.due(refuses_writes=has_alarm):
            assert revision <= now - 100
            compacted.append(revision)
    return compacted[1:]


def test_history_stays_far_from_the_quota() -> None:
    assert early_compactions([0.59] * 500) == []


def test_large_import_costs_only_a_quarter_of_the_history() -> None:
    assert early_compactions([0.85] * 500) == [251]


def test_each_growth_near_the_quota_costs_another_quarter() -> None:
    assert early_compactions([0.6, 0.61, 0.63, 0.45, 0.6]) == [251, 439, 581]


def test_almost_full_database_keeps_its_history_until_it_grows() -> None:
    """The deletion of most keys can fill a database, and must stay reversible."""
    assert early_compactions([0.96] * 500) == [251]
    assert early_compactions([0.96, 0.96, 0.965]) == [251, 439]


def test_database_that_refuses_writes_keeps_only_the_shortest_history() -> None:
    assert early_compactions([0.95] * 50, has_alarm=True)[-1] == 941


def test_restarted_leader_waits_for_the_shortest_history() -> None:
    assert early_compactions([0.95] * 100, quiet_seconds=0, has_alarm=True) == []


def test_restart_costs_no_history() -> None:
    assert early_compactions([0.7] * 500, quiet_seconds=0) == []


def test_new_leader_does_not_repeat_the_compaction_of_the_old_one() -> None:
    follower = EarlyCompactor(100.0)
    for now, compact_revision, share in ((1, 0, 0.1), (500, 0, 0.7), (1000, 250, 0.7)):
        follower.observe(now, now, compact_revision, share)
    assert follower.due(refuses_writes=False) is None


def test_short_import_into_a_quiet_cluster_stays_in_the_history() -> None:
    compactor = EarlyCompactor(100.0)
    for now in range(1000):
        imported = min(max(now - 500, 0), 20)
        compactor.observe(now, 50 + imported, 50, 0.61 + 0.003 * imported)
        assert compactor.due(refuses_writes=False) is None
