"""Which voters suffice to let a directory in (spec/admission.md §3)."""

from __future__ import annotations

import pytest

from kvserver.membership import Member
from kvserver.rafthttp.admission.entry import Answer, Cluster, NotYet, check_repetition, suffices
from kvserver.rafthttp.admission.facts import Facts, Stage, VoterState
from kvserver.storage.directory_file import DirectoryRecord

NEWCOMER = 1


def members(count: int) -> tuple[Member, ...]:
    return tuple(Member(number, ()) for number in range(1, count + 1))


def answer(number: int, listed, stage=Stage.MEMBER, is_settled=True) -> Answer:
    facts = Facts(number, 7, stage, DirectoryRecord({}))
    return Answer(Member(number, ()), facts, VoterState(is_settled=is_settled), listed)


def suffices_without_leader(listed, *answers: Answer) -> bool:
    return suffices(NEWCOMER, Cluster(listed, listed[1], is_current=False), answers)


@pytest.mark.parametrize(("voters", "needed"), [(2, 1), (3, 2), (4, 2), (5, 3), (6, 3)])
def test_settled_voters_must_overlap_every_majority(voters: int, needed: int) -> None:
    listed = members(voters)
    answers = [answer(number, listed) for number in range(2, 2 + needed)]
    assert suffices_without_leader(listed, *answers)
    assert not suffices_without_leader(listed, *answers[1:])


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(answer(3, members(4), is_settled=False), id="unfinished change"),
        pytest.param(answer(3, members(5)), id="other voters"),
        pytest.param(answer(3, members(4), Stage.UNKNOWN), id="etcd"),
    ],
)
def test_voter_that_may_not_be_settled_does_not_count_among_four(other: Answer) -> None:
    assert not suffices_without_leader(members(4), answer(2, members(4)), other)


def test_etcd_lets_a_second_voter_in() -> None:
    assert suffices_without_leader(members(2), answer(2, members(2), Stage.UNKNOWN))


def test_learner_needs_a_leader() -> None:
    """Two of its directories could otherwise be let in by different halves of four voters."""
    listed = (Member(NEWCOMER, (), is_learner=True), *members(5)[1:])
    assert not suffices_without_leader(listed, answer(2, listed), answer(3, listed))


def test_only_present_voters_count_as_a_repeated_mistake() -> None:
    check_repetition(NEWCOMER, voters=(1, 2, 3), refilled=(4, 5))
    check_repetition(NEWCOMER, voters=(2, 3), refilled=(2, 3))
    with pytest.raises(NotYet, match="without their volumes"):
        check_repetition(NEWCOMER, voters=(1, 2, 3), refilled=(3,))


def test_state_of_release_0_3_0_has_no_refills() -> None:
    state = VoterState(3, 9, True, {2: 1_800_000_000})
    assert VoterState.parse(state.encode()) == state
    assert VoterState.parse(b'{"term": 3, "last_index": 9, "is_settled": true}').refills == {}
