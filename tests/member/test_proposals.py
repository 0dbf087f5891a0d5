"""The life cycle of proposals (spec/kv.md E4 to E6)."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.auth.identity import NOBODY, Identity
from kvserver.member.entry_forms import EntryForms
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.membership import Membership
from kvserver.proto import rpc_pb2
from kvserver.raft.types import Message, MessageType
from tests.member.fakes import Parts, Recorder
from tests.support.storage.memory_backend import MemoryBackend

LEADER = 2
UNKNOWN = errors.TimeoutDueToLeaderFail.message


class Proposer(Parts):
    def __init__(self, voters: tuple[int, ...] = (1,)) -> None:
        super().__init__(voters)
        forms = EntryForms(Membership(MemoryBackend()))
        self.proposals = ProposalQueue(self.runtime, self.node, self.request_ids, forms)

    def propose(self, now: float = 0.0, user: str = "") -> Recorder:
        waiter, self.clock.now = Recorder(), now
        request = rpc_pb2.PutRequest(key=b"k")
        self.proposals.propose(Kind.PUT, request, waiter, Identity(user, 1) if user else NOBODY)
        return waiter

    def expire(self, before: float, new_leader_before: float = 0.0) -> None:
        self.proposals.expire(before, new_leader_before, lambda started_at: errors.Timeout())

    def follow(self, term: int) -> None:
        self.node.step(Message(MessageType.HEARTBEAT, 1, LEADER, term))


@pytest.fixture
async def leader() -> Proposer:
    return Proposer()


@pytest.fixture
async def follower() -> Proposer:
    rig = Proposer((1, LEADER))
    rig.follow(rig.node.term + 1)
    return rig


async def test_pending_proposal_is_matched_to_its_raft_entry(leader: Proposer) -> None:
    first, second = leader.propose(), leader.propose()
    leader.proposals.give_to_raft(may_append=True)
    entry = leader.node.storage.entries[-1]
    found = leader.proposals.take(entry.index, entry.term, entry.data)
    assert found is not None and found.waiter is second is not first
    assert leader.proposals.take(entry.index, entry.term, entry.data) is None
    assert len(leader.proposals) == 1


async def test_proposal_made_during_a_log_append_waits_for_the_next_batch(leader: Proposer) -> None:
    leader.propose()
    before = leader.node.last_index
    leader.proposals.give_to_raft(may_append=False)
    assert leader.node.last_index == before and len(leader.proposals.new) == 1


async def test_proposal_replaced_by_another_leaders_entry_has_an_unknown_outcome(
    leader: Proposer,
) -> None:
    waiter = leader.propose()
    leader.proposals.give_to_raft(may_append=True)
    assert leader.proposals.take(leader.node.last_index, leader.node.term + 1, b"other") is None
    assert waiter.outcomes == [UNKNOWN]


async def test_raft_entry_whose_data_differs_from_its_proposal_is_fatal(leader: Proposer) -> None:
    leader.propose()
    leader.proposals.give_to_raft(may_append=True)
    with pytest.raises(errors.FatalError):
        leader.proposals.take(leader.node.last_index, leader.node.term, b"other")


async def test_proposals_older_than_the_timeout_fail(leader: Proposer) -> None:
    old, recent = leader.propose(1.0), leader.propose(9.0)
    leader.proposals.give_to_raft(may_append=True)
    leader.expire(before=5.0)
    assert old.outcomes == [errors.Timeout.message]
    assert recent.outcomes == [] and len(leader.proposals) == 1
    assert leader.counters.proposals_failed == 1
    assert sum(leader.runtime.request_times.request("Put", False).counts) == 1
    leader.proposals.stop()
    assert recent.outcomes == [errors.Stopped.message]


@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)], ids=["leader", "follower"])
async def test_users_proposals_count_until_they_are_applied_or_fail(voters: tuple) -> None:
    member = Proposer(voters)
    if len(voters) > 1:
        member.follow(3)
    proposals = member.proposals
    for now in (1.0, 8.0, 9.0):
        member.propose(now, "batch")
    data = proposals.new[-1].data
    proposals.give_to_raft(may_append=True)
    assert proposals.unapplied_bytes == {"batch": 3 * len(data)}
    assert proposals.take(member.node.last_index, member.node.term, data)
    assert proposals.unapplied_bytes == {"batch": 2 * len(data)}
    member.expire(before=5.0)
    assert proposals.unapplied_bytes == {"batch": len(data)}


async def test_forwarded_proposal_is_matched_to_its_raft_entry_by_data(follower: Proposer) -> None:
    waiter = follower.propose()
    follower.proposals.give_to_raft(may_append=True)
    (data,) = [proposal.data for proposal in follower.proposals.forwarded.values()]
    assert follower.proposals.take(6, 3, data + b"\x00") is None
    assert follower.proposals.take(7, 3, b"of another member") is None
    found = follower.proposals.take(8, 3, data)
    assert found is not None and found.waiter is waiter
    assert follower.proposals.take(8, 3, data) is None


async def test_proposal_forwarded_to_a_former_leader_has_an_unknown_outcome(
    follower: Proposer,
) -> None:
    """The proposal only fails after a delay, because a leader that transfers its leadership
    forwards new proposals."""
    old = follower.propose()
    follower.proposals.give_to_raft(may_append=True)
    follower.follow(follower.node.term + 1)
    new = follower.propose()
    follower.proposals.give_to_raft(may_append=True)
    follower.expire(before=0.0, new_leader_before=99.0)
    assert old.outcomes == [], "no other leader has committed an entry"
    follower.proposals.leader_committed(follower.node.term, now=0.2)
    follower.expire(before=0.0, new_leader_before=0.2)
    assert old.outcomes == []
    follower.expire(before=0.0, new_leader_before=0.3)
    assert old.outcomes == [UNKNOWN]
    assert new.outcomes == []


def test_proposal_callback_gets_none_on_success_and_the_error_on_failure() -> None:
    outcomes: list[errors.RequestError | None] = []
    CallbackWaiter(outcomes.append).reply(b"")
    CallbackWaiter(outcomes.append).fail(errors.Code.UNAVAILABLE, "etcdserver: no leader")
    assert outcomes[0] is None
    assert outcomes[1] is not None and outcomes[1].code is errors.Code.UNAVAILABLE


async def test_cancelled_proposal_does_not_wait_for_a_leader() -> None:
    candidate = Proposer((1, LEADER))
    cancelled, other = candidate.propose(), candidate.propose()
    cancelled.cancelled = True
    candidate.expire(0.0)
    assert [proposal.waiter for proposal in candidate.proposals.new] == [other]
