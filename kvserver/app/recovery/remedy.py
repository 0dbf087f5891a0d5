"""Chooses the remedy for a member that can't continue with its data.

The storage layers only say what is damaged (`DamagedData`). The remedy that loses least depends on
the cluster's other members, so it is chosen here, from the member record."""

from __future__ import annotations

from typing import NamedTuple

from kvserver.storage.member_record import MemberRecord


class Remedy(NamedTuple):
    """One sentence for the administrator, and a link to the steps (`kvserver.guides`)."""

    text: str
    guide: str


REPLACE = Remedy(
    "Replace this member, because the other members have its data", "clusters#replace-a-member"
)
REFILL = Remedy(
    "Move this directory and any --wal-dir away. Then start the member with "
    "--initial-cluster-state existing and all members in --initial-cluster, so that it gets the "
    "data from the other voter",
    "recovery#a-member-has-lost-its-data",
)
SALVAGE = Remedy(
    "Keep this directory, and salvage its intact data, because the cluster has no other voter",
    "damage#salvage-a-single-member",
)
UNKNOWN_MEMBERS = Remedy(
    "Keep this directory. It has no readable member list, so choose the remedy from the guide",
    "recovery#a-member-doesnt-start",
)


def choose_remedy(record: MemberRecord | None) -> Remedy:
    """Return the remedy for the damaged member that has `record`, which is None if unreadable."""
    if record is None or not record.peers:
        return UNKNOWN_MEMBERS
    if others_form_majority(record):
        return REPLACE
    return REFILL if _count_other_voters(record) else SALVAGE


def others_form_majority(record: MemberRecord) -> bool:
    """Whether the recorded cluster can have a quorum without this member."""
    voters = sum(not peer.is_learner for peer in record.peers)
    return _count_other_voters(record) > voters // 2


def _count_other_voters(record: MemberRecord) -> int:
    return sum(not peer.is_learner and peer.id != record.member_id for peer in record.peers)
