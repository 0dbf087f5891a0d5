"""Puts applied configuration changes into effect (spec/raft.md §10, thesis §4)."""

from __future__ import annotations

from kvserver.raft import confchange, replication
from kvserver.raft.state import Raft
from kvserver.raft.types import NO_ID, ConfChangeV2, EntryType, Role


def apply_conf_change(raft: Raft, change: ConfChangeV2) -> None:
    """Switch to the configuration that results from a committed configuration change."""
    raft.tracker.adopt(confchange.change(raft.configuration, change), raft.log.last_index)
    if raft.role is not Role.LEADER:
        return
    local = raft.tracker.progress.get(raft.id)
    if local is None or local.is_learner:
        # A removed leader continues until it is stopped. It no longer counts towards a majority and
        # accepts no proposals. It still sends messages, because the followers must learn that the
        # removal is committed (spec/raft.md S20).
        _cancel_transfer_to_non_voter(raft)
        return
    # With one voter fewer, an entry or a read may now have a majority.
    if replication.maybe_commit(raft):
        replication.broadcast_append(raft)
    else:
        for member, progress in raft.tracker.progress.items():
            if member != raft.id:
                replication.maybe_send_append(raft, member, progress, sends_empty=False)
    replication.confirm_reads(raft)
    _cancel_transfer_to_non_voter(raft)


def _cancel_transfer_to_non_voter(raft: Raft) -> None:
    if raft.transferee not in raft.configuration.all_voters:
        raft.transferee = NO_ID


def maybe_leave_joint(raft: Raft) -> bool:
    """Propose to leave a joint configuration if this member leads and `auto_leave` is set. Return
    whether it was proposed."""
    if (
        raft.role is not Role.LEADER
        or not raft.configuration.auto_leave
        or raft.pending_conf_index > raft.log.applied
        or raft.id not in raft.tracker.progress
    ):
        return False
    # An empty ConfChangeV2 means "leave the joint configuration".
    replication.append_datas(raft, [b""], EntryType.CONF_CHANGE_V2)
    raft.pending_conf_index = raft.log.last_index
    replication.broadcast_append(raft)
    return True
