"""Bugs in the detection and the repair of damaged files."""

from __future__ import annotations

import pytest

from kvserver.raft import election, step
from kvserver.raft.state import Raft
from kvserver.raft.types import Message, MessageType
from kvserver.storage.wal.wal import Wal
from tests.sim import schedules
from tests.sim.mutants.mutant import Mutant, by_name


def votes_with_a_damaged_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a member that has discarded its log compares candidates with the empty one."""

    def handle_vote_request(raft: Raft, message: Message) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Raft, "may_lack_lost_entries", lambda self, last_term: False)
            election.handle_vote_request(raft, message)

    for kind in (MessageType.VOTE, MessageType.PRE_VOTE):
        monkeypatch.setitem(step._ANY_ROLE, kind, handle_vote_request)


def takes_lost_records_for_a_torn_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a WAL may end anywhere."""
    monkeypatch.setattr(Wal, "_check_end", lambda self, offset, synced: None)


MUTANTS = by_name(
    *(
        Mutant(
            plant,
            schedule=schedules.election_next_to_a_damaged_member,
            cluster_size=3,
            settings={"has_damage": True},
        )
        for plant in (votes_with_a_damaged_log, takes_lost_records_for_a_torn_write)
    )
)
