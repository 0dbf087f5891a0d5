"""Bugs in the admission of new and outdated data directories."""

from __future__ import annotations

import pytest

from kvserver.rafthttp.admission import entry, rule
from kvserver.rafthttp.admission.facts import Stage
from kvserver.rafthttp.admission.gate import Gate
from kvserver.storage.member_record import MemberRecord
from tests.sim import admission_schedules as schedules
from tests.sim.mutants.mutant import Mutant, by_name


def votes_without_being_let_in(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: an empty directory takes part unless a peer knows its predecessor."""
    monkeypatch.setattr(Gate, "stage", Stage.MEMBER)


def accepts_a_replaced_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: members compare only the directory IDs, which a refill keeps."""
    monkeypatch.setattr(rule, "merge_highest", lambda first, second: {})


def denies_its_vote_to_the_only_other_voter(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: one of two voters waits for a log of a later term, which needs its own vote."""
    monkeypatch.setattr(MemberRecord, "only_other_voter", 0)


def refills_a_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: each refill is judged by itself."""
    monkeypatch.setattr(entry, "check_repetition", lambda *arguments: None)


MUTANTS = by_name(
    *(
        Mutant(plant, schedule=schedule, cluster_size=size, settings=schedules.SETTINGS)
        for plant, schedule, size in (
            (votes_without_being_let_in, schedules.emptied_member_next_to_a_lagging_one, 3),
            (refills_a_majority, schedules.rollout_without_the_volumes, 3),
            (accepts_a_replaced_disk, schedules.disk_that_comes_back_next_to_a_lagging_member, 3),
            (
                denies_its_vote_to_the_only_other_voter,
                schedules.founder_of_two_voters_loses_its_disk,
                1,
            ),
        )
    )
)
