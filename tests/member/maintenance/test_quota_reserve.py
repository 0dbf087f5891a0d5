"""The rule of the quota's reserve (spec/kv.md L9), with a clock and sizes that the tests set."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.limits import WORK_LIMITS
from kvserver.member.maintenance.quota_reserve import QuotaReserve
from kvserver.observability.logs import Logger
from tests.member.fakes import Clock
from tests.support.members.in_process import Lines

PERCENT = 1_000_000
"""One percent of the quota, in bytes."""


class Database:
    """A member's sizes and its reserve. All sizes are in percent of the quota."""

    def __init__(self, used: float, file: float = 0, quota: float = 100) -> None:
        self.clock = Clock()
        self.log = Lines()
        self.backend = SimpleNamespace(size_bytes=int(file * PERCENT), pending_bytes=0)
        self.set_used(used)
        self.auth = SimpleNamespace(is_enabled=True, is_admin=lambda user: user == "admin")
        self.alarms = SimpleNamespace(has_nospace=False)
        self.proposals: Any = SimpleNamespace(unapplied_bytes={})
        runtime: Any = SimpleNamespace(
            clock=self.clock, log=Logger((self.log,)), limits=WORK_LIMITS
        )
        self.index = SimpleNamespace(tombstone_bytes=0, compacted_bytes=0)
        self.applier: Any = SimpleNamespace(
            _backend=self.backend,
            counted_bytes=lambda: Applier.counted_bytes(self.applier),
            quota_bytes=int(quota * PERCENT),
            auth=SimpleNamespace(store=self.auth),
            alarms=self.alarms,
            store=SimpleNamespace(backend=self.backend, index=self.index),
        )
        self.reserve = QuotaReserve(runtime, self.applier, self.proposals)

    @property
    def used(self) -> float:
        return self.backend.size_in_use_bytes / PERCENT

    def set_used(self, used: float) -> None:
        self.backend.size_in_use_bytes = round(used * PERCENT)
        self.backend.size_bytes = max(self.backend.size_bytes, self.backend.size_in_use_bytes)

    def allows(self, user: str, size: float) -> bool:
        try:
            self.reserve.check(user, round(size * PERCENT))
        except errors.NoSpace:
            return False
        return True

    def apply(self, user: str, size: float) -> None:
        self.reserve.count(user, round(size * PERCENT))
        self.set_used(self.used + size)

    def write(self, user: str, size: float) -> bool:
        is_allowed = self.allows(user, size)
        if is_allowed:
            self.apply(user, size)
        return is_allowed

    def delete(self, size: float) -> None:
        self.index.tombstone_bytes += round(size * PERCENT)
        self.set_used(self.used + size)

    def fill(self, user: str, size: float = 0.5) -> None:
        while self.used + size < 100 and self.write(user, size):
            pass

    def wait(self, seconds: int) -> None:
        for _ in range(seconds // 10):
            self.clock.now += 10
            self.reserve.tick()


def test_loop_is_stopped_above_90_percent_and_others_continue() -> None:
    database = Database(10)
    database.fill("loop")
    assert database.used == 90.5
    assert database.write("patroni", 0.001)
    assert not database.allows("loop", 0.001)
    assert database.allows("loop", 0)
    [line] = database.log.lines
    assert (line["level"], line["user"]) == ("warn", "loop")


def test_user_stays_stopped_for_five_minutes_although_space_is_freed() -> None:
    database = Database(10)
    database.fill("loop")
    database.set_used(10)
    database.wait(290)
    assert not database.allows("loop", 0.5)
    database.wait(10)
    assert database.allows("loop", 0.5)
    assert database.log.find("a user is no longer stopped")


def test_loop_that_never_ends_stays_stopped_from_95_percent_on() -> None:
    database = Database(10)
    for _ in range(12):
        database.fill("loop")
        database.wait(300)
    assert 95 <= database.used < 96
    database.set_used(94)
    database.wait(10)
    assert database.allows("loop", 0.5)


def test_slow_leak_is_stopped_before_a_heartbeat() -> None:
    database = Database(95)
    for _ in range(1000):
        database.write("leak", 0.01)
        assert database.write("heartbeat", 0.0001)
        database.wait(10)
    assert list(database.reserve.stopped) == ["leak"]


@pytest.mark.parametrize(("used", "file"), [(72, 72), (92, 92), (72, 99.5)])
def test_steady_writer_is_never_stopped(used: float, file: float) -> None:
    """It writes 1% in five minutes, and a compaction frees that again."""
    database = Database(used, file)
    for _ in range(24):
        for _ in range(30):
            assert database.write("steady", 1 / 30)
            database.wait(10)
        database.set_used(used)


@pytest.mark.parametrize("file", [0, 97])
def test_import_up_to_88_percent_is_not_stopped(file: float) -> None:
    database = Database(10, file)
    assert all(database.write("import", 1) for _ in range(78))
    database.wait(10)
    assert not database.reserve.stopped


@pytest.mark.parametrize("user", ["admin", ""])
def test_root_and_callers_without_a_user_get_the_whole_quota(user: str) -> None:
    database = Database(10)
    database.fill(user)
    assert database.used == 99.5


def test_no_user_is_stopped_without_a_quota() -> None:
    database = Database(10, quota=-1)
    database.fill("loop")
    assert database.used == 99.5


def test_writes_through_other_members_stop_the_user_here_too() -> None:
    database = Database(10)
    database.apply("loop", 81)
    database.reserve.tick()
    assert list(database.reserve.stopped) == ["loop"]


def test_waiting_writes_count_only_for_their_own_user() -> None:
    database = Database(80)
    database.apply("other", 5)
    database.proposals.unapplied_bytes["burst"] = 12 * PERCENT
    assert not database.allows("burst", 1)
    assert database.allows("other", 1)


def test_single_write_that_would_raise_the_alarm_is_refused() -> None:
    assert Database(80).allows("large", 14)
    assert not Database(80).allows("large", 20)


def test_file_that_grows_despite_free_pages_stops_the_loop_before_twice_the_quota() -> None:
    database = Database(5, file=99)
    while database.write("loop", 0.5):
        database.backend.size_bytes += PERCENT // 2
        assert database.reserve.needs_space == (database.backend.size_bytes > 100 * PERCENT)
    assert 178 < database.backend.size_bytes / PERCENT < 182
    assert database.write("steady", 1)


def test_alarm_releases_light_users_so_that_they_can_write_when_it_ends() -> None:
    database = Database(10)
    database.write("patroni", 0.01)
    database.apply("admin", 89.985)
    assert not database.allows("patroni", 0.001)
    database.alarms.has_nospace = True
    database.wait(10)
    database.set_used(20)
    database.backend.size_bytes = 20 * PERCENT
    database.alarms.has_nospace = False
    assert database.allows("patroni", 0.001)


def test_alarm_keeps_a_loop_stopped() -> None:
    database = Database(10)
    database.fill("loop")
    database.set_used(100)
    database.alarms.has_nospace = True
    database.wait(600)
    assert list(database.reserve.stopped) == ["loop"]


def test_growth_before_a_compaction_stops_no_user_after_it() -> None:
    database = Database(10)
    database.apply("admin", 87)
    database.reserve.tick()
    database.set_used(0.5)
    database.reserve.tick()
    assert all(database.write("honest", 0.5) for _ in range(20))


def test_tombstones_do_not_count_until_their_compaction_is_flushed() -> None:
    database = Database(10)
    database.fill("loop")
    database.delete(60)
    assert database.write("steady", 1)
    assert sum(database.write("second loop", 0.5) for _ in range(20)) < 10
    database.index.compacted_bytes = database.index.tombstone_bytes
    database.index.tombstone_bytes = 0
    database.wait(10)
    assert database.write("steady", 1)
    database.wait(10)
    assert database.applier.counted_bytes() > 150 * PERCENT


def test_whole_file_counts_without_authentication() -> None:
    database = Database(40, file=95)
    database.delete(10)
    database.auth.is_enabled = False
    assert database.applier.counted_bytes() == 95 * PERCENT


def test_lighter_writer_is_released_as_soon_as_there_is_room() -> None:
    database = Database(10)
    database.write("import", 15)
    database.apply("loop", 66)
    database.reserve.tick()
    assert set(database.reserve.stopped) == {"import", "loop"}
    database.set_used(20)
    database.wait(10)
    assert set(database.reserve.stopped) == {"loop"}


def test_disabling_authentication_releases_users() -> None:
    database = Database(10)
    database.fill("loop")
    database.auth.is_enabled = False
    database.wait(10)
    assert not database.reserve.stopped
