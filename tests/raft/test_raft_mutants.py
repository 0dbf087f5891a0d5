"""Planted bugs in raft, and proof that the safety checker finds each of them.

Each test is a bug that the checker or raft's own assertions must find, or the same schedule without
the bug, which must succeed. Bugs that random faults show well are planted in the simulator instead
(tests/sim/mutants).
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvserver.raft import replication
from kvserver.raft.codec import encode_conf_change
from kvserver.raft.confchange import Configuration
from kvserver.raft.errors import InvariantViolation
from kvserver.raft.log import RaftLog
from kvserver.raft.quorum import joint_index
from kvserver.raft.read_only import PendingRead, ReadOnly
from kvserver.raft.state import Raft
from kvserver.raft.tracker import ProgressTracker
from kvserver.raft.types import ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType
from tests.support.raft import mutants as raft_mutants
from tests.support.raft.checker import SafetyViolation
from tests.support.raft.cluster import Cluster, Faults
from tests.support.raft.member import SimMember

pytestmark = pytest.mark.system("planted-bugs")

EVENTS = 800
FAULTS = Faults(drop=0.1, reorder=0.5, duplicate=0.1, crash=1.0, partition=2.0, read=6.0)


def votes_for_a_shorter_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftLog, "is_up_to_date", lambda self, index, term: True)


def applies_entries_that_are_not_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftLog, "appliable", property(lambda log: log.committed))


def counts_replaced_entries_as_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: a write that started before a truncation marks the newer entries as
    persisted."""

    def finish_writes_up_to(self: RaftLog, number: int) -> object:
        finished = None
        while self.pending_writes and self.pending_writes[0].number <= number:
            finished = self.pending_writes.popleft()
            self.persisted = self.persisting
        return finished

    monkeypatch.setattr(RaftLog, "finish_writes_up_to", finish_writes_up_to)


def sends_a_commit_index_that_a_follower_does_not_have(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: heartbeats commit entries that the follower hasn't acknowledged."""

    def broadcast(raft: Raft) -> None:
        for member in raft.tracker.progress:
            if member != raft.id:
                committed = raft.log.committed
                raft.send(
                    Message(MessageType.HEARTBEAT, to=member, term=raft.term, commit=committed)
                )

    monkeypatch.setattr(replication, "broadcast_heartbeat", broadcast)


@pytest.mark.parametrize(
    ("plant", "seed"),
    [
        (votes_for_a_shorter_log, 80),
        (applies_entries_that_are_not_on_disk, 16),
        (counts_replaced_entries_as_written, 19),
        (sends_a_commit_index_that_a_follower_does_not_have, 16),
    ],
)
def test_random_faults_expose_an_injected_bug(
    monkeypatch: pytest.MonkeyPatch, plant: Callable[[pytest.MonkeyPatch], None], seed: int
) -> None:
    """`seed` is the first seed that exposes the bug."""
    settings = {"faults": FAULTS, "pre_vote": False, "check_quorum": False}
    Cluster(seed, **settings).run(EVENTS)  # type: ignore[arg-type]
    plant(monkeypatch)
    with pytest.raises((SafetyViolation, InvariantViolation)):
        Cluster(seed, **settings).run(EVENTS)  # type: ignore[arg-type]


# -- bugs that random faults show too rarely: each has its own sequence of events


def faultless_cluster(size: int, **settings: object) -> Cluster:
    """Return a cluster without random faults."""
    no_faults = Faults(drop=0, duplicate=0, reorder=0)
    cluster = Cluster(1, size, faults=no_faults, pre_vote=False, check_quorum=False, **settings)
    cluster.quiesce()
    return cluster


def isolate(cluster: Cluster, *together: int) -> None:
    """Connect only these members with each other; messages in transit are lost."""
    members = cluster.members
    cluster.cuts = {(a, b) for a in members for b in members if not {a, b} <= set(together)}
    cluster.network.clear()


def run_until(cluster: Cluster, condition: Callable[[], bool]) -> None:
    """Let all members work and deliver one message at a time until the condition holds."""
    for _ in range(500):
        for member in cluster.up():
            while member.has_work():
                cluster.work(member)
        if condition():
            return
        cluster.deliver()
        if condition():
            return
    raise AssertionError("the condition never became true")


def elect(cluster: Cluster, member: SimMember) -> None:
    """Campaign until the member is the leader, and stop before it sends its first append."""
    depose(cluster, member)
    for _ in range(5):
        member.node.campaign()
        for _ in range(100):
            for other in cluster.up():
                while other.has_work() and not member.node.is_leader:
                    cluster.work(other)
            if member.node.is_leader:
                return
            cluster.deliver()
    raise AssertionError(f"{member.id} is not elected")


def depose(cluster: Cluster, member: SimMember) -> None:
    """Make a leader step down if there is a later term that it doesn't know."""
    term = max(other.node.term for other in cluster.up())
    if member.node.is_leader and member.node.term < term:
        other = next(id for id in cluster.members if id != member.id)
        member.node.step(Message(MessageType.APPEND_RESPONSE, member.id, other, term))


def figure_3_8(cluster: Cluster) -> None:
    """Run figure 3.8 of the thesis: an entry of an old term is on a majority, and is overwritten
    later.

    1 leads term 2 and replicates entry 7 only to member 2. 5 leads term 3 and writes another entry
    7 only to its own log. 1 leads term 4 and replicates its entry 7 to member 3: it is on a
    majority, but not committed. 1 crashes; 5 is elected again by 3 and 4.
    """
    one, two, three, _, five = cluster.members.values()
    elect(cluster, one)
    cluster.quiesce()
    isolate(cluster, 1, 2)
    one.node.propose([b"old"])
    cluster.quiesce()
    assert two.node.last_index == 7
    isolate(cluster, 3, 4, 5)
    elect(cluster, five)
    isolate(cluster)
    cluster.quiesce()
    assert five.node.last_index == 7
    isolate(cluster, 1, 2, 3)
    elect(cluster, one)
    run_until(cluster, lambda: three.node.last_index == 7 and not three.has_work())
    run_until(cluster, lambda: one.node.status().progress[3].match == 7)
    one.crash()
    isolate(cluster, 3, 4, 5)
    elect(cluster, five)
    cluster.quiesce()


def test_entry_of_an_old_term_on_a_majority_is_not_committed() -> None:
    """Only entries of the leader's own term are committed by counting (thesis §3.6.2)."""
    cluster = faultless_cluster(5, append_bytes_max=1)
    figure_3_8(cluster)
    assert cluster.members[5].applied >= 7


def test_safety_checker_detects_a_leader_that_commits_an_old_term_entry_by_counting_replicas(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    raft_mutants.commits_an_entry_of_an_old_term(monkeypatch)
    with pytest.raises(SafetyViolation, match="lacks committed 7:2"):
        figure_3_8(faultless_cluster(5, append_bytes_max=1))


def two_campaigns_and_a_crash(cluster: Cluster) -> None:
    """Let members 1 and 2 campaign in the same term. Member 3 votes for 1, restarts, and then
    receives the request of 2."""
    one, two, three = cluster.members.values()
    one.node.campaign()
    two.node.campaign()
    assert one.node.term == two.node.term == 2
    isolate(cluster, 1, 3)
    run_until(cluster, lambda: one.node.is_leader)
    three.crash()
    three.start()
    isolate(cluster, 2, 3)
    two.node.step(Message(MessageType.VOTE_RESPONSE, 2, 1, 2, reject=True))
    cluster.send(Message(MessageType.VOTE, 3, 2, 2, log_term=1, index=3))
    cluster.quiesce()


def test_member_does_not_vote_again_after_a_restart() -> None:
    """Term and vote are on disk before the vote is sent (thesis §3.8)."""
    cluster = faultless_cluster(3)
    two_campaigns_and_a_crash(cluster)
    assert not cluster.members[2].node.is_leader


def test_safety_checker_detects_a_member_that_forgets_its_vote_in_a_crash(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    start = SimMember.start

    def without_vote(self: SimMember) -> None:
        self.disk.hard_state = self.disk.hard_state._replace(vote=0)
        start(self)

    monkeypatch.setattr(SimMember, "start", without_vote)
    with pytest.raises(SafetyViolation, match="two leaders in term 2"):
        two_campaigns_and_a_crash(faultless_cluster(3))


def leader_loses_its_write(cluster: Cluster) -> None:
    """Let leader 1 crash with an entry that only member 2 has on disk. Then elect member 3."""
    one, _, three = cluster.members.values()
    elect(cluster, one)
    cluster.quiesce()
    isolate(cluster, 1, 2)
    one.node.propose([b"a"])
    one.take_ready()
    while one.steps:
        one.do_step()
    assert len(one.disk.queue) == 1
    while cluster.network or cluster.members[2].has_work():
        cluster.deliver()
        while cluster.members[2].has_work():
            cluster.work(cluster.members[2])
    one.disk.queue.clear()
    one.crash()
    one.start()
    isolate(cluster, 1, 3)
    elect(cluster, three)
    cluster.check_member(three)


def test_raft_stays_safe_if_the_leader_crashes_after_sending_an_entry_but_before_writing_it() -> (
    None
):
    """A leader sends entries while it writes them, and counts them when written (thesis
    §10.2.1)."""
    leader_loses_its_write(faultless_cluster(3))


def test_safety_checker_detects_a_leader_that_counts_its_unwritten_entries_toward_a_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    append_datas = replication.append_datas

    def counted(raft: Raft, *rest: object) -> None:
        append_datas(raft, *rest)  # type: ignore[arg-type]
        raft.tracker.progress[raft.id].record_match(raft.log.last_index)

    monkeypatch.setattr(replication, "append_datas", counted)
    with pytest.raises(SafetyViolation, match="lacks committed"):
        leader_loses_its_write(faultless_cluster(3))


def read_with_a_late_heartbeat_response(cluster: Cluster) -> None:
    """Deliver the response for an earlier read to a leader that doesn't know that it was replaced.

    2 confirms the first read, 3's response is late. Then 2 is elected and commits an entry.
    """
    one, two, _ = cluster.members.values()
    elect(cluster, one)
    cluster.quiesce()
    cluster.read(one)
    isolate(cluster, 1, 2)
    cluster.quiesce()
    assert cluster.checker.reads_served == 1
    isolate(cluster, 2, 3)
    elect(cluster, two)
    two.node.propose([b"newer"])
    cluster.quiesce()
    isolate(cluster, 1)
    cluster.read(one)
    one.node.step(Message(MessageType.HEARTBEAT_RESPONSE, 1, 3, 2, context=_number(1)))
    cluster.quiesce()


def read_in_a_minority(cluster: Cluster) -> None:
    """Request a read from a replaced leader that reaches only one of four followers."""
    one, _, three, _, _ = cluster.members.values()
    elect(cluster, one)
    cluster.quiesce()
    isolate(cluster, 3, 4, 5)
    elect(cluster, three)
    cluster.quiesce()
    isolate(cluster, 1, 2)
    cluster.read(one)
    cluster.quiesce()


def _number(number: int) -> bytes:
    return number.to_bytes(8, "little")


def test_replaced_leader_serves_no_reads() -> None:
    """A leader answers a read only after a quorum has confirmed its leadership (thesis §6.4)."""
    for schedule, size in ((read_with_a_late_heartbeat_response, 3), (read_in_a_minority, 5)):
        cluster = faultless_cluster(size)
        schedule(cluster)
        assert cluster.members[1].node.is_leader
        assert cluster.checker.reads_served == (1 if size == 3 else 0)


def test_safety_checker_detects_a_reused_read_id(monkeypatch: pytest.MonkeyPatch) -> None:
    raft_mutants.reuses_the_id_of_a_read(monkeypatch)
    with pytest.raises(SafetyViolation, match="serves a read"):
        read_with_a_late_heartbeat_response(faultless_cluster(3))


def test_safety_checker_detects_a_read_served_without_a_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def confirm(self: ReadOnly, configuration: Configuration, self_id: int) -> list[PendingRead]:
        reads, self._pending = list(self._pending), type(self._pending)()
        return reads

    monkeypatch.setattr(ReadOnly, "take_confirmed", confirm)
    with pytest.raises(SafetyViolation, match="serves a read"):
        read_in_a_minority(faultless_cluster(5))


def isolate_with_learners(cluster: Cluster) -> None:
    """Let a leader propose while it only reaches two learners, then let the other two voters elect
    a new leader."""
    one, two, _, _, _ = cluster.members.values()
    elect(cluster, one)
    cluster.quiesce()
    for learner in (4, 5):
        change = ConfChange(0, ConfChangeType.ADD_LEARNER_NODE, learner)
        one.node.propose_conf_change(change)
        cluster.quiesce()
    isolate(cluster, 1, 4, 5)
    one.node.propose([b"a"])
    cluster.quiesce()
    isolate(cluster, 2, 3)
    elect(cluster, two)
    cluster.quiesce()


def test_learners_do_not_count_for_a_commit() -> None:
    cluster = faultless_cluster(5, voters=3)
    isolate_with_learners(cluster)
    assert cluster.members[4].node.last_index > cluster.members[4].node.committed


def test_safety_checker_detects_a_commit_that_counts_learners_toward_the_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def committed_index(self: ProgressTracker) -> int:
        return joint_index(self.configuration.members, (), lambda m: self.progress[m].match)

    monkeypatch.setattr(ProgressTracker, "committed_index", committed_index)
    with pytest.raises(SafetyViolation, match="lacks committed"):
        isolate_with_learners(faultless_cluster(5, voters=3))


def two_changes_at_once(cluster: Cluster) -> None:
    """Let leader 1 add voters 4 and 5 in one proposal. It commits with member 2, which doesn't
    learn of the commit.

    Then 1, 4 and 5 continue without the others, and 2, which knows three voters, is elected by 3.
    """
    one, two, _, _, _ = cluster.members.values()
    elect(cluster, one)
    cluster.quiesce()
    isolate(cluster, 1, 2)
    changes = [ConfChange(0, ConfChangeType.ADD_NODE, voter) for voter in (4, 5)]
    both = tuple(
        Entry(0, 0, EntryType.CONF_CHANGE, encode_conf_change(change)) for change in changes
    )
    one.node.step(Message(MessageType.PROPOSE, 1, 1, entries=both))
    last = one.node.last_index
    run_until(cluster, lambda: one.node.committed == last)
    isolate(cluster, 1, 4, 5)
    cluster.quiesce()
    one.node.propose([b"a"])
    cluster.quiesce()
    isolate(cluster, 2, 3)
    elect(cluster, two)
    cluster.quiesce()


def test_second_conf_change_is_ignored_until_the_first_is_applied() -> None:
    cluster = faultless_cluster(5, voters=3)
    two_changes_at_once(cluster)
    assert 5 not in cluster.members[1].conf_state.voters


def test_safety_checker_detects_two_concurrent_conf_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    raft_mutants.accepts_two_conf_changes_at_once(monkeypatch)
    with pytest.raises(SafetyViolation, match="lacks committed"):
        two_changes_at_once(faultless_cluster(5, voters=3))


def inherited_entry(cluster: Cluster) -> SimMember:
    """Replicate an entry to member 3, crash the leader and elect member 3, with no further
    proposals. Return member 3."""
    one, _, three = cluster.members.values()
    elect(cluster, one)
    cluster.quiesce()
    isolate(cluster, 1, 3)
    one.node.propose([b"a"])
    run_until(cluster, lambda: three.disk.last_index == one.node.last_index)
    one.crash()
    isolate(cluster, 2, 3)
    elect(cluster, three)
    cluster.quiesce()
    for _ in range(3):
        three.node.tick()
        cluster.quiesce()
    return three


def test_new_leader_commits_entries_of_its_predecessor() -> None:
    """Committing its first, empty entry commits all earlier ones (thesis §3.6.2, §6.4)."""
    three = inherited_entry(faultless_cluster(3))
    assert three.applied == three.node.last_index


def test_leader_that_omits_its_initial_empty_entry_leaves_entries_of_earlier_terms_unapplied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    raft_mutants.starts_a_term_without_an_empty_entry(monkeypatch)
    three = inherited_entry(faultless_cluster(3))
    assert three.applied < three.node.last_index
