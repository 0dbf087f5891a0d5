"""A restored cluster raises its revision once, before it serves, also with faults and with members
that can't apply the raise. Each rule of that protocol is needed: without it, some seed fails."""

from __future__ import annotations

from contextlib import closing

import pytest

from kvserver.member.consensus import revision_raise
from kvserver.member.consensus.revision_raise import RevisionRaise
from kvserver.member.disk.log_retention import LogRetention
from kvserver.storage.bbolt.bump import WrongClock
from tests.support.sim.restored_start import RestoredStart, failure_of

pytestmark = pytest.mark.integration

SEEDS = range(40)
ALWAYS_ZERO = property(lambda self: 0, lambda self, value: None)
BUGS = {
    "elects with any votes": (RevisionRaise, "_is_ignored", lambda *_: False, "was not raised"),
    "waits for ever": (revision_raise, "WAIT_ELECTIONS", 1000, "don't serve"),
    "raises without a majority": (
        RevisionRaise,
        "_leads_willing_majority",
        lambda self: self._node.is_leader,
        "don't serve",
    ),
    "sends the raise to all": (RevisionRaise, "_is_withheld", lambda *_: False, "can't apply"),
    "keeps the raise in the log": (LogRetention, "discarded_index", ALWAYS_ZERO, "don't serve"),
}


def test_restored_members_serve_one_revision_despite_faults() -> None:
    assert {seed: failure for seed in SEEDS if (failure := failure_of(seed))} == {}


@pytest.mark.parametrize("name", BUGS)
def test_simulator_finds_each_planted_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, attribute, bug, words = BUGS[name]
    monkeypatch.setattr(owner, attribute, bug, raising=bug is not ALWAYS_ZERO)
    assert any(words in failure_of(seed) for seed in SEEDS)


def test_restored_member_refuses_to_start_until_its_clock_is_set() -> None:
    with closing(RestoredStart(1)) as run:
        machine = next(m for m in run.cluster.machines.values() if m not in run.foreign)
        right_time, machine.clock.wall_offset = machine.clock.wall_offset, 0.0
        with pytest.raises(WrongClock, match="set the clock"):
            machine.start()
        machine.disk.crash(machine.rng)
        machine.clock.wall_offset = right_time
        run.run()
