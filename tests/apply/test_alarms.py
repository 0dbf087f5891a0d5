"""Alarms (spec/maintenance.md §2)."""

from kvserver.apply.alarms import CORRUPT, NONE, NOSPACE, Alarms
from tests.support.storage.memory_backend import MemoryBackend


def test_activating_an_alarm_again_returns_the_same_response_as_the_first_time() -> None:
    # spec/maintenance.md case 2
    alarms = Alarms(MemoryBackend())
    assert alarms.activate(77, NOSPACE) == [(77, NOSPACE)]
    assert alarms.activate(77, NOSPACE) == [(77, NOSPACE)]
    assert alarms.has_nospace and not alarms.has_corrupt


def test_deactivating_an_alarm_requires_the_exact_member_and_type() -> None:
    # spec/maintenance.md cases 3 and 4
    alarms = Alarms(MemoryBackend())
    alarms.activate(77, NOSPACE)
    for member, kind in ((1, NOSPACE), (0, NOSPACE), (77, NONE)):
        assert alarms.deactivate(member, kind) == []
    assert alarms.has_nospace
    assert alarms.deactivate(77, NOSPACE) == [(77, NOSPACE)]
    assert alarms.deactivate(77, NOSPACE) == []
    assert not alarms.has_nospace


def test_alarm_is_active_while_any_member_has_it() -> None:
    # spec/maintenance.md case 5
    alarms = Alarms(MemoryBackend())
    alarms.activate(2, NOSPACE)
    alarms.activate(3, NOSPACE)
    alarms.deactivate(2, NOSPACE)
    assert alarms.has_nospace


def test_alarm_of_type_none_is_ignored() -> None:
    # spec/maintenance.md case 8, as in newer releases
    alarms = Alarms(MemoryBackend())
    assert alarms.activate(77, NONE) == []
    assert alarms.pairs() == []


def test_alarms_can_be_listed_by_type() -> None:
    # spec/maintenance.md A2
    alarms = Alarms(MemoryBackend())
    alarms.activate(1, NOSPACE)
    alarms.activate(2, CORRUPT)
    assert sorted(alarms.pairs()) == [(1, NOSPACE), (2, CORRUPT)]
    assert alarms.pairs(CORRUPT) == [(2, CORRUPT)]


def test_alarms_survive_a_restart() -> None:
    # spec/maintenance.md case 6
    tables = MemoryBackend()
    Alarms(tables).activate(5, CORRUPT)
    again = Alarms(tables)
    again.restore()
    assert again.pairs() == [(5, CORRUPT)] and again.has_corrupt
