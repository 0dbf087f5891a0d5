"""The claims of the Raft thesis, one test each (Ongaro 2014, chapters 3, 4, 6.4, 9.6, 10).

Each test runs `raft_script` commands and checks the output of the last one.
"""

from __future__ import annotations

import random

import pytest

from kvserver.raft.config import Config
from kvserver.raft.rawnode import RawNode
from kvserver.raft.storage import MemoryStorage
from kvserver.raft.types import ConfState, HardState, Message, MessageType
from tests.support.raft.script import Script

THREE = "voters 1,2,3 log 1:1 commit 1 term 1"
PLAIN = f"{THREE} prevote off quorum off"
ELECT = ("1 timeout", "2 to 1: VoteResponse term 2")
CAUGHT_UP = ("2 to 1: AppendResponse term 2 index 2", "3 to 1: AppendResponse term 2 index 2")


def after(*commands: str, member: str = PLAIN, id: int = 1) -> list[str]:
    """Run commands on a new member. Return the output of the last one, without the member's ID."""
    script = Script()
    script.command(f"new {id} {member}")
    output: list[str] = []
    for command in commands:
        output = script.command(command)
    return [line.removeprefix(f"{id}  ") for line in output]


def leader(*commands: str, member: str = PLAIN) -> list[str]:
    """Like `after`, but the member is first elected in term 2 and its followers are up to date."""
    return after(*ELECT, *CAUGHT_UP, *commands, member=member)


class TestElections:
    """Elections (thesis §3.4)."""

    def test_members_start_as_followers(self) -> None:
        assert after("1 state") == ["follower term 1 vote 0 leader 0 commit 1 applied 1"]

    def test_follower_without_a_leader_campaigns_in_the_next_term(self) -> None:
        assert after("1 timeout") == [
            "candidate of term 2, leader 0",
            "disk term 2 vote 1",
            "to 2: Vote term 2 last 1:1",
            "to 3: Vote term 2 last 1:1",
        ]

    def test_candidate_requests_votes_after_its_vote_is_on_disk(self) -> None:
        """A candidate can win without its own vote. If it lost its term in a crash, it could be
        elected again in the same term, with other entries (thesis §3.8)."""
        storage = MemoryStorage(conf_state=ConfState((1, 2, 3)))
        node = RawNode(Config(1, random=lambda low, high: low, pre_vote=False), storage)
        node.campaign()
        ready = node.ready()
        assert ready.hard_state == HardState(1, 1, 0) and ready.must_sync
        assert not any(message.type is MessageType.VOTE for message in ready.messages_now)
        votes = [m for m in ready.messages_after_persist if m.type is MessageType.VOTE]
        assert [vote.to for vote in votes] == [2, 3]
        assert ready.after_persist == ready.number

    @pytest.mark.parametrize(
        "message", ["Heartbeat term 1 commit 1", "Append term 1 prev 1:1 [] commit 1"]
    )
    def test_follower_with_a_leader_does_not_campaign(self, message: str) -> None:
        assert after("1 tick 9", f"2 to 1: {message}", "1 tick 9", "1 state")[0].startswith(
            "follower"
        )

    def test_granted_vote_resets_the_election_timeout(self) -> None:
        assert after("1 tick 9", "2 to 1: Vote term 2 last 1:1", "1 tick 9") == ["nothing"]

    def test_leader_sends_heartbeats(self) -> None:
        assert leader("1 tick") == [
            "to 2: Heartbeat term 2 commit 2",
            "to 3: Heartbeat term 2 commit 2",
        ]

    def test_leader_sends_heartbeats_at_the_configured_interval(self) -> None:
        storage = MemoryStorage(conf_state=ConfState((1, 2)))
        node = RawNode(Config(1, random=min, heartbeat_ticks=3, pre_vote=False), storage)
        node.campaign()
        node.step(Message(MessageType.VOTE_RESPONSE, 1, 2, 1))
        node.persisted(node.ready().number)
        sent = []
        for _ in range(7):
            node.tick()
            sent += [message.type for message in node.ready().messages_now]
        assert sent == [MessageType.APPEND, MessageType.HEARTBEAT, MessageType.HEARTBEAT]

    def test_candidate_with_a_majority_becomes_leader(self) -> None:
        assert after(*ELECT)[0] == "leader of term 2, leader 1"

    def test_half_of_the_votes_is_not_a_majority(self) -> None:
        four = "voters 1,2,3,4 log 1:1 commit 1 term 1 prevote off"
        assert after(*ELECT, member=four) == ["nothing"]

    def test_candidate_rejected_by_a_majority_becomes_follower(self) -> None:
        refused = ("2 to 1: VoteResponse term 2 reject", "3 to 1: VoteResponse term 2 reject")
        assert after("1 timeout", *refused) == ["follower of term 2, leader 0"]

    @pytest.mark.parametrize(
        "message",
        [
            "Heartbeat term 2 commit 1",
            "Append term 2 prev 1:1 [2:2] commit 1",
            "Snapshot term 2 snap 9:1 voters 1,2,3",
        ],
    )
    def test_candidate_follows_the_leader_of_its_term(self, message: str) -> None:
        assert after("1 timeout", f"2 to 1: {message}")[0] == "follower of term 2, leader 2"

    def test_candidate_without_responses_starts_another_election(self) -> None:
        assert after("1 timeout", "1 timeout")[:2] == [
            "disk term 3 vote 1",
            "to 2: Vote term 3 last 1:1",
        ]

    def test_repeated_vote_from_one_member_is_counted_once(self) -> None:
        five = "voters 1,2,3,4,5 log 1:1 commit 1 term 1 prevote off"
        again = ("2 to 1: VoteResponse term 2", "2 to 1: VoteResponse term 2")
        assert after("1 timeout", *again, member=five) == ["nothing"]

    def test_member_votes_for_the_first_candidate_that_asks_in_a_term(self) -> None:
        first = "2 to 1: Vote term 2 last 1:1"
        assert after(first, "3 to 1: Vote term 2 last 1:1") == ["to 3: VoteResponse term 2 reject"]
        assert after(first, first) == ["to 2: VoteResponse term 2"]
        assert after(first, "3 to 1: Vote term 3 last 1:1")[-1] == "to 3: VoteResponse term 3"

    def test_election_timeouts_are_random(self) -> None:
        """Timeouts range from E to 2E-1 ticks, so that split votes are rare (thesis §3.4,
        spec/raft.md §1)."""
        rng = random.Random(1)
        drawn: list[tuple[int, int, int]] = []

        def record(low: int, high: int) -> int:
            drawn.append((low, high, rng.randint(low, high)))
            return drawn[-1][2]

        storage = MemoryStorage(conf_state=ConfState((1, 2, 3)))
        node = RawNode(Config(1, random=record, pre_vote=False), storage)
        waited = []
        for _ in range(200):
            ticks = 0
            term = node.term
            while node.term == term:
                node.tick()
                ticks += 1
            waited.append(ticks)
        assert {(low, high) for low, high, _ in drawn} == {(10, 19)}
        assert set(waited) == set(range(10, 20))
        assert waited == [value for _, _, value in drawn[: len(waited)]]


class TestTerms:
    """Messages of a higher or a lower term (thesis §3.3)."""

    @pytest.mark.parametrize("role", ["follower", "candidate", "leader"])
    @pytest.mark.parametrize(
        ("message", "leader_id"),
        [
            ("Append term 9 prev 1:1 [] commit 1", 2),
            ("Heartbeat term 9 commit 1", 2),
            ("Vote term 9 last 0:0", 0),
            ("AppendResponse term 9", 0),
            ("HeartbeatResponse term 9", 0),
            ("VoteResponse term 9 reject", 0),
        ],
    )
    def test_message_of_a_later_term_turns_its_receiver_into_a_follower(
        self, role: str, message: str, leader_id: int
    ) -> None:
        commands = {"follower": [], "candidate": ["1 timeout"], "leader": list(ELECT)}[role]
        output = after(*commands, f"2 to 1: {message}", "1 state")
        assert output[0].startswith(f"follower term 9 vote 0 leader {leader_id}")

    @pytest.mark.parametrize(
        "message",
        [
            "Append term 1 prev 1:1 [2:1] commit 2",
            "Heartbeat term 1 commit 1",
            "Vote term 1 last 9:9",
            "VoteResponse term 1",
            "AppendResponse term 1 index 2",
            "TimeoutNow term 1",
        ],
    )
    def test_message_of_an_earlier_term_is_ignored(self, message: str) -> None:
        assert leader(f"2 to 1: {message}") == ["nothing"]

    def test_leader_of_an_earlier_term_gets_a_response_with_the_current_term(self) -> None:
        """Without a response, a stale leader that ignores vote requests could stay stuck
        (thesis §4.2.3)."""
        assert after("2 to 1: Heartbeat term 1 commit 1", member="voters 1,2,3 term 4") == [
            "to 2: AppendResponse term 4"
        ]


class TestReplication:
    """Log replication (thesis §3.5)."""

    def test_proposal_is_sent_to_all_followers_and_written_to_disk(self) -> None:
        assert leader("1 propose a") == [
            "to 2: Append term 2 prev 2:2 [3:2=a] commit 2",
            "to 3: Append term 2 prev 2:2 [3:2=a] commit 2",
            "disk 3:2=a",
        ]

    def test_entry_is_committed_when_a_majority_has_stored_it(self) -> None:
        output = leader("1 propose a", "3 to 1: AppendResponse term 2 index 3")
        assert output[-2:] == ["commit 3", "apply 3:2=a"]

    def test_commit_includes_all_earlier_entries(self) -> None:
        old = "voters 1,2,3 log 1:1 2:1 3:1 commit 1 term 1 prevote off"
        output = after(*ELECT, "2 to 1: AppendResponse term 2 index 4", member=old)
        assert output[-2:] == ["commit 4", "apply 2:1 3:1 4:2"]

    def test_followers_learn_of_commits_and_apply_in_order(self) -> None:
        append = "2 to 1: Append term 1 prev 1:1 [2:1=a 3:1=b 4:1=c] commit 1"
        output = after(append, "2 to 1: Append term 1 prev 4:1 [] commit 3")
        assert output[:2] == ["commit 3", "apply 2:1=a 3:1=b"]

    def test_follower_rejects_an_append_whose_previous_entry_does_not_match_its_log(self) -> None:
        assert after("2 to 1: Append term 1 prev 2:1 [3:1] commit 1") == [
            "follower of term 1, leader 2",
            "to 2: AppendResponse term 1 reject 2 hint 1:1",
        ]

    def test_conflicting_entries_are_replaced(self) -> None:
        ours = "voters 1,2,3 log 1:1 2:2 3:2 commit 1 term 2"
        assert after("2 to 1: Append term 3 prev 1:1 [2:3] commit 1", "1 log", member=ours) == [
            "log 1:1 2:3"
        ]

    def test_shorter_matching_append_keeps_later_entries(self) -> None:
        ours = "voters 1,2,3 log 1:1 2:2 3:2 commit 1 term 2"
        assert after("2 to 1: Append term 2 prev 1:1 [2:2] commit 1", "1 log", member=ours) == [
            "log 1:1 2:2 3:2"
        ]

    @pytest.mark.parametrize(
        "log",
        [
            "1:1 2:1 3:1 4:4 5:4 6:5 7:5 8:6 9:6",
            "1:1 2:1 3:1 4:4",
            "1:1 2:1 3:1 4:4 5:4 6:5 7:5 8:6 9:6 10:6 11:6",
            "1:1 2:1 3:1 4:4 5:4 6:5 7:5 8:6 9:6 10:6 11:7 12:7",
            "1:1 2:1 3:1 4:4 5:4 6:4 7:4",
            "1:1 2:1 3:1 4:2 5:2 6:2 7:3 8:3 9:3 10:3 11:3",
        ],
        ids="abcdef",
    )
    def test_leader_repairs_follower_logs_that_differ_from_its_own(self, log: str) -> None:
        """The logs are those of figure 3.6 of the thesis."""
        script = Script()
        ours = "1:1 2:1 3:1 4:4 5:4 6:5 7:5 8:6 9:6 10:6"
        script.command(f"new 1 voters 1,2,3 log {ours} commit 1 term 7 prevote off quorum off")
        script.command(f"new 2 voters 1,2,3 log {log} commit 1 term 7 prevote off quorum off")
        script.command("1 timeout")
        script.command("3 to 1: VoteResponse term 8")
        script.command("deliver")
        script.command("1 tick")
        script.command("deliver")
        assert script.command("2 log") == [f"2  log {ours} 11:8"]

    def test_leader_never_overwrites_its_log(self) -> None:
        """A leader ignores appends of its own term, which can't come from another leader
        (thesis §3.5)."""
        assert leader("1 propose a", "1 log") == ["log 1:1 2:2 3:2=a"]
        assert leader("1 propose a", "2 to 1: Append term 2 prev 1:1 [2:1] commit 1") == ["nothing"]


class TestSafety:
    """Safety (thesis §3.6)."""

    @pytest.mark.parametrize(
        ("last", "is_granted"),
        [("3:2", True), ("4:2", True), ("2:2", False), ("9:1", False), ("1:3", True)],
    )
    def test_vote_is_granted_only_if_the_candidates_log_is_up_to_date(
        self, last: str, is_granted: bool
    ) -> None:
        voter = "voters 1,2,3 log 1:1 2:2 3:2 commit 1 term 3"
        response = after(f"2 to 1: Vote term 4 last {last}", member=voter)[-1]
        assert response == "to 2: VoteResponse term 4" + ("" if is_granted else " reject")

    def test_candidate_that_lacks_committed_entries_gets_no_vote_despite_its_term(self) -> None:
        voter = "voters 1,2,3 log 1:1 2:2 3:2 commit 3 term 3"
        assert after("2 to 1: Vote term 4 last 2:3", member=voter)[-1].endswith("reject")

    def test_entry_of_an_old_term_is_not_committed_by_counting_replicas(self) -> None:
        old = "voters 1,2,3 log 1:1 2:1 commit 1 term 1 prevote off"
        output = after(*ELECT, "2 to 1: AppendResponse term 2 index 2", member=old)
        assert not [line for line in output if line.startswith("commit")]

    def test_new_leader_appends_an_empty_entry(self) -> None:
        """Committing this entry shows the leader which older entries are committed (thesis §6.4,
        step 1)."""
        assert after(*ELECT)[-1] == "disk 2:2"

    def test_restart_keeps_term_vote_and_log(self) -> None:
        """Term, vote and log are persistent (thesis §3.8)."""
        script = Script()
        script.command(f"new 1 {PLAIN}")
        script.command("2 to 1: Vote term 4 last 1:1")
        script.command("2 to 1: Append term 4 prev 1:1 [2:4=a] commit 1")
        script.command("1 crash")
        script.command("1 restart")
        assert script.command("1 state") == [
            "1  follower term 4 vote 2 leader 0 commit 1 applied 1"
        ]
        assert script.command("1 log") == ["1  log 1:1 2:4=a"]
        assert script.command("3 to 1: Vote term 4 last 9:4") == [
            "1  to 3: VoteResponse term 4 reject"
        ]


class TestTransfer:
    """Leadership transfer (thesis §3.10)."""

    def test_target_of_a_leadership_transfer_campaigns_at_once(self) -> None:
        assert leader("1 transfer 2")[-1] == "to 2: TimeoutNow term 2"
        assert after("2 to 1: TimeoutNow term 1")[2] == "to 2: Vote term 2 last 1:1 transfer"

    def test_proposals_are_dropped_during_a_leadership_transfer(self) -> None:
        assert leader("1 transfer 2", "1 propose a")[-1].startswith("dropped")

    def test_leadership_transfer_is_aborted_after_an_election_timeout(self) -> None:
        assert leader("1 transfer 2", "1 tick 10", "1 propose a")[-1] == "disk 3:2=a"


class TestMembership:
    """Membership changes (thesis chapter 4)."""

    def test_only_one_configuration_change_can_be_pending_at_a_time(self) -> None:
        """Only one configuration change is pending (thesis §4.1)."""
        assert leader("1 conf add(4)", "1 conf add(5)")[-1] == "disk 4:2"

    def test_configuration_change_waits_until_earlier_entries_are_applied(self) -> None:
        """Uncommitted entries in a new leader's log may contain a configuration change."""
        old = "voters 1,2,3 log 1:1 2:1=add(4) commit 1 term 1 prevote off quorum off"
        assert after(*ELECT, "1 conf add(5)", member=old)[-1] == "disk 4:2"
        applied = (*ELECT, "2 to 1: AppendResponse term 2 index 3")
        assert after(*applied, "1 conf add(5)", member=old)[-1] == "disk 4:2=add(5)"

    def test_learner_does_not_count_for_the_quorum(self) -> None:
        """A learner catches up before it gets a vote (thesis §4.2.1)."""
        learner = "voters 1,2,3 learners 4 log 1:1 commit 1 term 1 prevote off"
        output = after(*ELECT, "4 to 1: AppendResponse term 2 index 2", member=learner)
        assert not [line for line in output if line.startswith("commit")]

    def test_vote_request_of_a_removed_member_is_ignored_by_members_that_have_a_leader(
        self,
    ) -> None:
        """Removed member does not disturb members with a leader (thesis §4.2.3)."""
        heartbeat = "2 to 1: Heartbeat term 1 commit 1"
        assert after(heartbeat, "3 to 1: Vote term 5 last 9:9", member=THREE) == ["nothing"]

    def test_vote_request_of_a_removed_member_is_granted_by_a_member_that_lost_its_leader(
        self,
    ) -> None:
        learner = THREE.replace("voters 1,2,3", "voters 2,3 learners 1")
        heartbeat = "2 to 1: Heartbeat term 1 commit 1"
        request = "3 to 1: Vote term 5 last 9:9"
        assert (
            after(heartbeat, "1 tick 10", request, member=learner)[-1]
            == "to 3: VoteResponse term 5"
        )

    def test_leader_without_a_majority_steps_down(self) -> None:
        """Leader without a majority steps down (thesis §6.2)."""
        assert after(*ELECT, "1 tick 10", member=f"{THREE} prevote off")[0] == (
            "follower of term 2, leader 0"
        )


class TestReads:
    """Linearizable reads (thesis §6.4)."""

    def test_linearizable_read_needs_heartbeat_responses_from_a_majority(self) -> None:
        assert leader("1 read r") == [
            "to 2: Heartbeat term 2 commit 2 ctx #1",
            "to 3: Heartbeat term 2 commit 2 ctx #1",
        ]
        assert leader("1 read r", "2 to 1: HeartbeatResponse term 2 ctx #1") == ["read r at 2"]

    def test_read_index_is_the_commit_index_at_the_time_of_the_request(self) -> None:
        later = ("1 propose a", "2 to 1: AppendResponse term 2 index 3")
        assert leader("1 read r", *later, "2 to 1: HeartbeatResponse term 2 ctx #1") == [
            "read r at 2"
        ]

    def test_one_heartbeat_round_confirms_all_earlier_reads(self) -> None:
        reads = ("1 read r", "1 read s", "1 read t")
        assert leader(*reads, "3 to 1: HeartbeatResponse term 2 ctx #2") == [
            "read r at 2",
            "read s at 2",
        ]

    def test_heartbeat_repeats_the_context_of_an_unconfirmed_read(self) -> None:
        assert leader("1 read r", "1 tick")[0].endswith("ctx #1")

    def test_repeated_heartbeat_response_counts_once_for_a_read(self) -> None:
        five = "voters 1,2,3,4,5 log 1:1 commit 1 term 1 prevote off quorum off"
        commands = (
            *ELECT,
            "3 to 1: VoteResponse term 2",
            "2 to 1: AppendResponse term 2 index 2",
            "3 to 1: AppendResponse term 2 index 2",
            "1 read r",
            "2 to 1: HeartbeatResponse term 2 ctx #1",
        )
        assert after(*commands, commands[-1], member=five) == ["nothing"]
        assert after(*commands, "3 to 1: HeartbeatResponse term 2 ctx #1", member=five) == [
            "read r at 2"
        ]

    def test_heartbeat_responses_of_learners_do_not_confirm_a_read(self) -> None:
        learners = "voters 1,2,3 learners 4,5 log 1:1 commit 1 term 1 prevote off quorum off"
        responses = (
            "4 to 1: HeartbeatResponse term 2 ctx #1",
            "5 to 1: HeartbeatResponse term 2 ctx #1",
        )
        output = leader("1 read r", *responses, member=learners)
        assert not [line for line in output if line.startswith("read")]

    def test_pending_read_index_requests_are_dropped_when_the_term_changes(self) -> None:
        """The requester isn't notified, and a response of the old term confirms nothing
        (spec/raft.md §7)."""
        again = (
            "2 to 1: Heartbeat term 3 commit 2",
            "1 timeout",
            "2 to 1: VoteResponse term 4",
            "2 to 1: AppendResponse term 4 index 3",
        )
        old_response = "3 to 1: HeartbeatResponse term 2 ctx #1"
        assert leader("1 read r", *again, old_response) == ["nothing"]
        output = leader("1 read r", *again, "3 to 1: HeartbeatResponse term 4 ctx #1")
        assert not [line for line in output if line.startswith("read")]


class TestPreVote:
    """Pre-votes (thesis §9.6)."""

    def test_pre_candidate_does_not_raise_its_term(self) -> None:
        assert after("1 timeout", "1 state", member=THREE)[0].startswith("pre-candidate term 1")

    def test_pre_candidate_without_a_majority_never_raises_its_term(self) -> None:
        many = ["1 timeout"] * 5
        assert after(*many, "1 state", member=THREE)[0].startswith("pre-candidate term 1 vote 0")

    def test_granting_a_pre_vote_changes_neither_term_nor_vote(self) -> None:
        request = ("2 to 1: PreVote term 2 last 1:1", "3 to 1: PreVote term 2 last 1:1")
        assert after(*request, member=THREE) == ["to 3: PreVoteResponse term 2"]
        assert after(*request, "1 state", member=THREE)[0].startswith("follower term 1 vote 0")

    def test_pre_candidate_with_a_short_log_is_rejected(self) -> None:
        assert after("2 to 1: PreVote term 2 last 0:0", member=THREE) == [
            "to 2: PreVoteResponse term 1 reject"
        ]

    def test_member_with_a_leader_grants_no_pre_vote(self) -> None:
        heartbeat = "2 to 1: Heartbeat term 1 commit 1"
        assert after(heartbeat, "3 to 1: PreVote term 2 last 1:1", member=THREE) == ["nothing"]

    def test_pre_vote_of_an_earlier_campaign_is_ignored(self) -> None:
        """A granted pre-vote contains the requested term, which identifies the campaign."""
        older = "voters 1,2,3 log 1:1 commit 1 term 5"
        assert after("1 timeout", "2 to 1: PreVoteResponse term 5", member=older) == ["nothing"]
        assert after("1 timeout", "2 to 1: PreVoteResponse term 6", member=older)[0] == (
            "candidate of term 6, leader 0"
        )

    def test_pre_vote_responses_do_not_count_as_votes_and_votes_do_not_count_as_pre_votes(
        self,
    ) -> None:
        won = ("1 timeout", "2 to 1: PreVoteResponse term 2")
        assert after(*won, "3 to 1: PreVoteResponse term 2", member=THREE) == ["nothing"]
        assert after("1 timeout", "3 to 1: VoteResponse term 1", member=THREE) == ["nothing"]


class TestDisk:
    """Writing to disk in parallel (thesis §10.2)."""

    def test_leader_sends_entries_while_its_disk_is_writing(self) -> None:
        """Leader sends entries while its disk is writing (thesis §10.2.1)."""
        sent = leader("1 disk holds", "1 propose a")
        assert sent == [
            "to 2: Append term 2 prev 2:2 [3:2=a] commit 2",
            "to 3: Append term 2 prev 2:2 [3:2=a] commit 2",
        ]
        one_ack = ("1 disk holds", "1 propose a", "2 to 1: AppendResponse term 2 index 3")
        assert leader(*one_ack) == ["nothing"]
        assert "commit 3" in leader(*one_ack, "1 disk works")

    def test_leader_applies_entries_after_its_own_disk_has_them(self) -> None:
        acks = ("2 to 1: AppendResponse term 2 index 3", "3 to 1: AppendResponse term 2 index 3")
        output = leader("1 disk holds", "1 propose a", *acks)
        assert "to 3: Append term 2 prev 3:2 [] commit 3" in output
        assert not [line for line in output if line.startswith("apply")]
        assert leader("1 disk holds", "1 propose a", *acks, "1 disk works")[-1] == "apply 3:2=a"

    def test_follower_acknowledges_entries_after_its_disk_has_them(self) -> None:
        append = "2 to 1: Append term 1 prev 1:1 [2:1=a] commit 1"
        assert after("1 disk holds", append) == ["follower of term 1, leader 2"]
        assert after("1 disk holds", append, "1 disk works") == [
            "disk 2:1=a",
            "to 2: AppendResponse term 1 index 2",
        ]

    def test_append_response_waits_for_earlier_disk_writes(self) -> None:
        append = "2 to 1: Append term 1 prev 1:1 [2:1=a] commit 1"
        assert after("1 disk holds", append, append) == ["nothing"]
        assert (
            after("1 disk holds", append, append, "1 disk works").count(
                "to 2: AppendResponse term 1 index 2"
            )
            == 2
        )

    def test_vote_response_is_sent_after_the_vote_is_on_disk(self) -> None:
        request = "2 to 1: Vote term 2 last 1:1"
        assert after("1 disk holds", request) == ["nothing"]
        assert after("1 disk holds", request, "1 disk works")[-1] == "to 2: VoteResponse term 2"

    def test_leader_sends_further_appends_without_waiting_for_acknowledgements(self) -> None:
        """Appends are pipelined (thesis §10.2.2)."""
        assert leader("1 propose a", "1 propose b")[0] == (
            "to 2: Append term 2 prev 3:2 [4:2=b] commit 2"
        )
