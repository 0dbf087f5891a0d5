"""Applies committed conf changes to raft and to the member list (spec/raft-wire.md §4).

A conf change is a log entry that adds, promotes, updates or removes a member. Even a committed
change can be invalid, for example if it removes an unknown member. Such a change is refused and has
no effect."""

from __future__ import annotations

from typing import NamedTuple

from kvserver import errors
from kvserver.errors import FatalError
from kvserver.membership.codec import decode_conf_context, decode_learners_max
from kvserver.membership.member import Member
from kvserver.membership.membership import REMOVE, UPDATE, Membership
from kvserver.raft.codec import decode_conf_change
from kvserver.raft.errors import MalformedMessage
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import ConfChange, ConfState, Entry


class AppliedConfChange(NamedTuple):
    request_id: int
    conf_state: ConfState
    refusal: errors.RequestError | None
    """The error, if the change was invalid when it was applied."""


def apply_conf_change(entry: Entry, node: RawNode, membership: Membership) -> AppliedConfChange:
    """Apply the conf change in `entry` to raft and the membership. An invalid change is passed to
    raft with node ID 0, which raft ignores.

    Raises `FatalError` or `MalformedMessage` if the entry is unsupported or can't be decoded."""
    change = decode_conf_change(entry)
    if not isinstance(change, ConfChange):
        raise FatalError(
            f"log entry {entry.index} is a joint configuration change, which no etcd release "
            "proposes; start a release that supports it"
        )
    refusal = None
    try:
        change_membership(change, entry.index, membership)
    except errors.RequestError as error:
        refusal = error
        change = change._replace(node_id=0)
    return AppliedConfChange(change.id, node.apply_conf_change(change), refusal)


def is_readable_conf_change(entry: Entry) -> bool:
    """Whether `apply_conf_change` can decode the entry."""
    try:
        change = decode_conf_change(entry)
        if isinstance(change, ConfChange) and int(change.type) != REMOVE:
            _decode_context(change, entry.index)
    except (FatalError, MalformedMessage, ValueError):
        return False
    return isinstance(change, ConfChange)


def change_membership(change: ConfChange, index: int, membership: Membership) -> None:
    """Apply `change`, which comes from the log entry at `index`, to the member list.

    Raises `RequestError` and changes nothing if the change is invalid. Raises `FatalError` if its
    context is unreadable or describes a different member."""
    kind = int(change.type)
    if kind == REMOVE:
        member = Member(change.node_id)
        is_promote = False
        learners_max = None
    else:
        member, is_promote, learners_max = _decode_context(change, index)
    # If an etcd member has proposed to add a learner, the entry lacks the limit on learners.
    if member.is_learner and learners_max is None and kind != UPDATE and not is_promote:
        learners_max = membership.assume_learners_max()
    membership.check_change(kind, member, is_promote=is_promote, learners_max=learners_max)
    membership.apply_change(kind, member, is_promote=is_promote)


def _decode_context(change: ConfChange, index: int) -> tuple[Member, bool, int | None]:
    """Return the changed member, whether it is promoted, and the limit on learners, if any."""
    try:
        member, is_promote = decode_conf_context(change.context)
        learners_max = decode_learners_max(change.context)
    except ValueError as error:
        raise FatalError(f"the conf change in log entry {index} is unreadable: {error}") from None
    if member.id != change.node_id:
        raise FatalError(
            f"the conf change in log entry {index} is inconsistent: it changes member "
            f"{change.node_id:x}, but its context describes member {member.id:x}"
        )
    return member, is_promote, learners_max
