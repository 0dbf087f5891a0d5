"""`--force-new-cluster`: one member continues alone with its data (spec/cluster.md §2.4).

The flag recovers a cluster that has lost its quorum permanently. The member drops the entries that
it doesn't know to be committed. Then it commits the removal of all other members, without a quorum.

Clients may have seen the revisions of the dropped entries, so the member also raises its revision,
as a restore does (storage/bbolt/bump.py). The request for that is the context of the last removal,
so that a crash can't separate the two. `replay.py` carries it out before the member starts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvserver.membership import Member
from kvserver.membership.codec import encode_conf_context
from kvserver.raft.codec import decode_conf_change, encode_conf_change
from kvserver.raft.types import ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState
from kvserver.storage.bbolt.bump import ClockBump

PLACEHOLDER_PEER_URL = "http://localhost:2380"
"""The placeholder peer URL that `--force-new-cluster` gives this member if its raft log doesn't
list it. The administrator corrects the URL with MemberUpdate."""
BUMP_PREFIX = b"keydeck-bump:"
"""The beginning of a removal's context that asks for a higher revision. The Unix time follows."""


def requested_bump(entry: Entry) -> ClockBump | None:
    """Return how far the revision must be raised after `entry`, or None for an ordinary entry."""
    if entry.type != EntryType.CONF_CHANGE:
        return None
    change = decode_conf_change(entry)
    if not change.context.startswith(BUMP_PREFIX):
        return None
    return ClockBump(float(change.context.removeprefix(BUMP_PREFIX)))


def removes_members(added_entries: Iterable[Entry]) -> bool:
    """Whether the entries that `rewrite_for_new_cluster` has added remove a member."""
    changes = (c for entry in added_entries for c in decode_conf_change(entry).as_v2().changes)
    return any(change.type is ConfChangeType.REMOVE_NODE for change in changes)


def committed_members(conf_state: ConfState, entries: Iterable[Entry]) -> tuple[set[int], set[int]]:
    """Return the IDs of the voters and of the learners after applying the conf changes in `entries`
    to `conf_state`. The changes aren't validated, so the sets can include members whose addition
    was rejected."""
    voters = set(conf_state.voters) | set(conf_state.voters_outgoing)
    learners = set(conf_state.learners) | set(conf_state.learners_next)
    for entry in entries:
        if entry.type == EntryType.NORMAL:
            continue
        for change in decode_conf_change(entry).as_v2().changes:
            if change.type is ConfChangeType.REMOVE_NODE:
                voters.discard(change.node_id)
                learners.discard(change.node_id)
            elif change.type is ConfChangeType.ADD_NODE:
                voters.add(change.node_id)
                learners.discard(change.node_id)
            elif change.type is ConfChangeType.ADD_LEARNER_NODE:
                learners.add(change.node_id)
    return voters, learners


def rewrite_for_new_cluster(
    member_id: int,
    hard_state: HardState,
    entries: Sequence[Entry],
    conf_state: ConfState,
    applied_index: int,
    bump: ClockBump | None = None,
) -> tuple[HardState, list[Entry], list[Entry]]:
    """Return the hard state, the log and the added entries for a cluster of only this member.

    The returned log already ends with the added entries, which the caller must write to the WAL.
    `conf_state` is the configuration at `applied_index`. `bump` applies only if members are
    removed.
    """
    commit = hard_state.commit
    unapplied = [entry for entry in entries if entry.index > applied_index]
    committed = [entry for entry in unapplied if entry.index <= commit]
    voters, learners = committed_members(conf_state, committed)
    if voters == {member_id} and unapplied:
        # Keep all entries. A cluster's only voter acknowledges an entry once it is written, and
        # stores the commit index later. Dropping the entries after the stored index would lose
        # acknowledged writes.
        commit = unapplied[-1].index
        voters, learners = committed_members(conf_state, unapplied)
    kept_entries = [entry for entry in entries if entry.index <= commit]
    changes = []
    if member_id not in voters:
        # Add this member before the others are removed: a configuration needs a voter.
        if member_id in learners:
            context = encode_conf_context(Member(member_id, ()), is_promote=True, peer_urls=None)
        else:
            urls = (PLACEHOLDER_PEER_URL,)
            context = encode_conf_context(Member(member_id, urls), is_promote=False, peer_urls=urls)
        changes.append(ConfChange(0, ConfChangeType.ADD_NODE, member_id, context))
    others = sorted((voters | learners) - {member_id})
    changes += [ConfChange(0, ConfChangeType.REMOVE_NODE, other, b"") for other in others]
    if others and bump:
        changes[-1] = changes[-1]._replace(context=BUMP_PREFIX + str(bump.unix_seconds).encode())
    added_entries = [
        Entry(index, hard_state.term, EntryType.CONF_CHANGE, encode_conf_change(change))
        for index, change in enumerate(changes, commit + 1)
    ]
    new_hard_state = HardState(hard_state.term, hard_state.vote, commit + len(added_entries))
    return new_hard_state, kept_entries + added_entries, added_entries
