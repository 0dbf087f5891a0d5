"""Decides whether this member may work with a peer (spec/admission.md §2). Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import Enum, auto
from typing import NamedTuple

from kvserver.membership import Member
from kvserver.membership.ids import format_id
from kvserver.rafthttp.admission.facts import FOUNDED, INHERITED, Facts, Stage

DIFFERENT_DATA = (
    "data directory mismatch: the members were restored from different snapshots, or only some of "
    "them were restored. Restore the same snapshot on all members"
)
UNDOES_RESTORE = (
    "data directory mismatch: this member was restored, but the other members still run the "
    "cluster in which it has served before. Restore the same snapshot on them. To return to their "
    "cluster instead, start this member with an empty data directory and "
    "--initial-cluster-state existing"
)


class Verdict(Enum):
    ACCEPT = auto()
    WAIT = auto()
    """The peer must be let in first."""
    REFILL = auto()
    """This member must be let in first, and may have to give up its data for that."""
    REFUSE = auto()
    """The two members belong to different clusters."""


class Own(NamedTuple):
    """This member's side of a decision."""

    facts: Facts
    voters: Collection[int] = ()
    removed: Collection[int] = ()
    has_first_members: bool = False
    """Whether the cluster has never added or removed a member."""

    @property
    def is_founder(self) -> bool:
        """Whether the cluster may only be the result of lost data: it was founded without data, and
        no change of members shows that it is intended."""
        return self.facts.record.digest == FOUNDED and self.has_first_members


class Decision(NamedTuple):
    verdict: Verdict
    reason: str = ""
    is_same_history: bool = False
    """Whether this member may learn directory IDs and generations from the peer."""
    is_peer_earlier: bool = False
    """Whether the peer belongs to a cluster that this member's has replaced by founding again."""
    is_peer_removed: bool = False
    """Whether this cluster has removed the peer with the directory that it still has."""


def decide(own: Own, peer: Facts) -> Decision:
    """Return what this member does about `peer`."""
    facts = own.facts
    is_earlier = _is_earlier(own, peer)
    if peer.cluster_id != facts.cluster_id:
        return Decision(Verdict.REFUSE, "cluster ID mismatch", is_peer_earlier=is_earlier)
    conflict = find_conflict(own, peer)
    if facts.is_restored and _digests_differ(facts, peer):
        return Decision(Verdict.REFUSE, DIFFERENT_DATA)
    if _needs_admission(facts.stage, peer.stage, has_conflict=bool(conflict)):
        return Decision(Verdict.REFILL, _not_let_in(facts), is_peer_earlier=is_earlier)
    if peer.is_restored and _digests_differ(facts, peer):
        return Decision(Verdict.REFUSE, DIFFERENT_DATA)
    if _needs_admission(peer.stage, facts.stage, has_conflict=bool(conflict)):
        return Decision(Verdict.WAIT, _not_let_in(peer))
    if conflict:
        is_removed = peer.member_id in own.removed and (
            facts.record.ids.get(peer.member_id) == peer.directory_id
        )
        return Decision(
            Verdict.REFUSE, conflict, is_peer_earlier=is_earlier, is_peer_removed=is_removed
        )
    generations = merge_highest(facts.record.generations, peer.record.generations)
    if is_superseded(facts, generations):
        return Decision(Verdict.REFILL, _superseded(facts), is_same_history=True)
    if is_superseded(peer, generations):
        return Decision(Verdict.WAIT, _superseded(peer), is_same_history=True)
    return Decision(Verdict.ACCEPT, is_same_history=True)


def find_conflict(own: Own, peer: Facts) -> str:
    """Return why the two members' data has different histories, or "" if nothing shows that."""
    facts = own.facts
    if _digests_differ(facts, peer):
        return DIFFERENT_DATA
    for first, second in (facts, peer), (peer, facts):
        known = second.record.ids.get(first.member_id)
        if known is not None and first.directory_id not in (known, INHERITED):
            return _mismatch(first.member_id)
    # Only voters count among the third members, because the others have decided nothing.
    for member in own.voters:
        ids = {side.record.ids.get(member, INHERITED) for side in (facts, peer)}
        if len(ids - {INHERITED}) > 1:
            return _mismatch(member)
    return ""


def has_run(member: Member) -> bool:
    """Whether `member` has taken part in the cluster that lists it. Only the member itself
    publishes its client URLs, and a restore removes them."""
    return bool(member.client_urls)


def is_stranger(members: Collection[int], removed: Collection[int], listed: Iterable[int]) -> bool:
    """Whether a sender that isn't among this cluster's `members` has another history. `listed` are
    the members that the sender knows.

    Usually, this member only lags behind. But after a forced start, the sender may have joined the
    old cluster without this member's knowledge. Directory IDs show that only if no etcd member was
    involved. Two other facts always do: this member is alone, so no member can have been added; or
    the sender still lists a removed member."""
    return bool(removed) and (len(members) == 1 or any(member in removed for member in listed))


def is_superseded(facts: Facts, generations: Mapping[int, int]) -> bool:
    """Whether a later directory of the same member was let in."""
    latest = generations.get(facts.member_id, 0)
    return facts.stage is not Stage.UNKNOWN and facts.record.generation < latest


def merge_highest(first: Mapping[int, int], second: Mapping[int, int]) -> dict[int, int]:
    return {
        member: max(first.get(member, 0), second.get(member, 0)) for member in {*first, *second}
    }


def merge_ids(binding: Mapping[int, int], reported: Mapping[int, int]) -> dict[int, int]:
    """Return the directory IDs of both. An ID in `binding` changes only to `INHERITED`."""
    inherited = {member: id_ for member, id_ in reported.items() if id_ == INHERITED}
    return {**reported, **binding, **inherited}


def _needs_admission(stage: Stage, peer_stage: Stage, *, has_conflict: bool) -> bool:
    """Whether a directory at `stage` must be let in before it works with one at `peer_stage`.

    A new directory can't know whether its member has voted or acknowledged entries before, and the
    peer may never have heard of that. So it holds itself back, even without a conflict."""
    if stage is Stage.JOINING:
        return True
    if has_conflict:
        return stage in (Stage.NEW, Stage.FOUNDING) and peer_stage in (Stage.MEMBER, Stage.UNKNOWN)
    return stage is Stage.NEW and peer_stage is Stage.MEMBER


def _is_earlier(own: Own, peer: Facts) -> bool:
    """Whether this member has founded a cluster without data, although `peer` has data from an
    earlier one."""
    facts = own.facts
    if not own.is_founder or peer.stage not in (Stage.MEMBER, Stage.UNKNOWN):
        return False
    ids = peer.record.ids
    if peer.cluster_id == facts.cluster_id:
        return ids.get(facts.member_id, facts.directory_id) < facts.directory_id
    if peer.stage is Stage.UNKNOWN and len(ids) <= 1:
        # The peer may also be a founder with a mistake in its --initial-cluster.
        return len(own.voters) == 1
    return min(ids.values(), default=INHERITED) < facts.directory_id


def _digests_differ(first: Facts, second: Facts) -> bool:
    return len({first.record.digest, second.record.digest} - {None}) > 1


def _not_let_in(facts: Facts) -> str:
    return f"the new data directory of member {format_id(facts.member_id)} wasn't let in yet"


def _superseded(facts: Facts) -> str:
    return f"member {format_id(facts.member_id)} has run with a later data directory than this one"


def _mismatch(member: int) -> str:
    return (
        f"data directory mismatch: member {format_id(member)} has run with two different data "
        "directories, because its cluster was founded again, restored or started with "
        "--force-new-cluster. The members that know different ones can't work together. Check "
        "--data-dir, and that its volume is mounted. Otherwise, replace the members whose data you "
        "don't want, which loses the writes that only they have"
    )
