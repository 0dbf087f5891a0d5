"""Tracks what raft needs to find majorities: which members vote (the configuration), how much of
the leader's log each member has (its `Progress`), and the votes of the current campaign.

Used only on the event loop."""

from __future__ import annotations

from kvserver.raft.confchange import Configuration
from kvserver.raft.inflights import Inflights
from kvserver.raft.progress import Progress
from kvserver.raft.quorum import VoteResult, joint_index, joint_vote


class ProgressTracker:
    __slots__ = ("configuration", "inflight_appends_max", "progress", "sole_voter", "votes")

    def __init__(self, inflight_appends_max: int) -> None:
        self.inflight_appends_max = inflight_appends_max
        self.configuration = Configuration()
        self.sole_voter = 0
        """The ID of the only voter; 0 if there isn't exactly one."""
        self.progress: dict[int, Progress] = {}
        self.votes: dict[int, bool] = {}

    def adopt(self, configuration: Configuration, last_index: int) -> None:
        """Change to another configuration: remove members that have left, and add new ones.

        `last_index` is the end of this member's log, where replication to a new member starts. A
        new member counts as recently active. Otherwise it couldn't get a snapshot, and the leader
        might step down for lack of an active majority (spec/raft.md §6.3).
        """
        self.configuration = configuration
        members = configuration.members
        for member in [member for member in self.progress if member not in members]:
            del self.progress[member]
        for member in sorted([member for member in members if member not in self.progress]):
            progress = Progress(max(last_index, 1), Inflights(self.inflight_appends_max))
            progress.recent_active = True
            self.progress[member] = progress
        for member, progress in self.progress.items():
            progress.is_learner = member in configuration.learners
        voters = configuration.all_voters
        self.sole_voter = next(iter(voters)) if len(voters) == 1 else 0

    def reset_progress(self, last_index: int) -> None:
        """Start probing all members from the end of the log, as a new leader does."""
        for member, old in self.progress.items():
            progress = Progress(last_index + 1, Inflights(self.inflight_appends_max))
            progress.is_learner = old.is_learner
            self.progress[member] = progress

    def committed_index(self) -> int:
        """Highest index that a majority of voters has on disk."""
        progress = self.progress
        configuration = self.configuration
        return joint_index(
            configuration.voters,
            configuration.voters_outgoing,
            lambda voter: progress[voter].match,
        )

    # -- votes

    def reset_votes(self) -> None:
        self.votes = {}

    def record_vote(self, voter: int, granted: bool) -> VoteResult:
        """Record a vote, unless this voter has already voted. Return the election's result so
        far."""
        self.votes.setdefault(voter, granted)
        configuration = self.configuration
        return joint_vote(configuration.voters, configuration.voters_outgoing, self.votes)

    # -- check quorum

    def take_quorum_active(self, self_id: int) -> bool:
        """Return whether a majority of the voters has responded since the last call. Then mark all
        other members as inactive, for the next check."""
        active = {
            member: progress.recent_active or member == self_id
            for member, progress in self.progress.items()
            if not progress.is_learner
        }
        for member, progress in self.progress.items():
            progress.recent_active = member == self_id
        configuration = self.configuration
        result = joint_vote(configuration.voters, configuration.voters_outgoing, active)
        return result is VoteResult.WON
