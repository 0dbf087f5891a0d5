"""Bugs in the detection and the repair of damaged files."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.app.recovery import repair
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.membership import Member
from kvserver.membership.quorum_checks import is_in_sync
from kvserver.raft import election, step
from kvserver.raft.state import Raft
from kvserver.raft.types import Message, MessageType
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.storage.snap.starting_point import StartingPoint
from kvserver.storage.wal.reader import LogReader
from tests.sim import schedules
from tests.sim.mutants.mutant import Mutant, by_name


async def _keep_term(client: object, identity: object, members: object, term: int) -> bool:
    return bool(members)


def votes_with_a_damaged_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a member discards its log before a majority of the others has the entries, and compares
    candidates with the empty one."""
    monkeypatch.setattr(repair, "end_term", _keep_term)

    def handle_vote_request(raft: Raft, message: Message) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Raft, "may_lack_lost_entries", lambda self, last_term: False)
            election.handle_vote_request(raft, message)

    for kind in (MessageType.VOTE, MessageType.PRE_VOTE):
        monkeypatch.setitem(step._ANY_ROLE, kind, handle_vote_request)


def takes_lost_records_for_a_torn_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a WAL may end anywhere."""
    read = LogReader.read_files
    monkeypatch.setattr(
        LogReader, "read_files", lambda self, fs, path, _: read(self, fs, path, None)
    )


def campaigns_with_replayed_voters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a repair ends when the log is complete, although its voters aren't applied yet."""
    is_repairing = property(lambda raft: raft.may_lack_lost_entries(raft.log.last_term))
    monkeypatch.setattr(Raft, "is_repairing", is_repairing)
    commit_index = property(lambda point: point.contents.hard_state.commit)
    monkeypatch.setattr(StartingPoint, "commit_index", commit_index)


def discards_in_the_leaders_term(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a member discards its log while the leader still counts it as complete, and may promote
    the member."""

    async def check_in_sync(self: MemberChanges, known: Member) -> None:
        progress = self._node.status().progress
        own = progress.get(self._node.id)
        if own is None or not is_in_sync(progress[known.id].match, own.match):
            raise errors.LearnerNotReady

    monkeypatch.setattr(repair, "end_term", _keep_term)
    monkeypatch.setattr(MemberChanges, "_check_in_sync", check_in_sync)


def applies_the_quota_to_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a member that replays old entries raises NOSPACE for them."""
    monkeypatch.setattr(QuotaAlarm, "suspend", lambda self: None)
    monkeypatch.setattr(QuotaAlarm, "_may_be_bloated", lambda self: False)


MUTANTS = by_name(
    Mutant(
        applies_the_quota_to_history,
        schedule=schedules.repair_from_a_log_above_the_quota,
        cluster_size=3,
        settings={"has_damage": True, "quota_bytes": 100_000},
    ),
    Mutant(
        campaigns_with_replayed_voters,
        schedule=schedules.repaired_founder_with_an_old_commit_index,
        cluster_size=1,
        settings={"has_damage": True},
    ),
    Mutant(
        discards_in_the_leaders_term,
        schedule=schedules.promotion_that_commits_during_a_repair,
        cluster_size=1,
        settings={"has_damage": True},
    ),
    *(
        Mutant(
            plant,
            schedule=schedules.election_next_to_a_damaged_member,
            cluster_size=3,
            settings={"has_damage": True},
        )
        for plant in (votes_with_a_damaged_log, takes_lost_records_for_a_torn_write)
    ),
)
