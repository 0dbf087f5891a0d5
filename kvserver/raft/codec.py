"""Converts raft's messages, entries and snapshots to etcd's protobuf format (raftpb) and back
(spec/raft-wire.md §1, §2).

Encoding omits zero values, except in the fields that every etcd release writes (HardState,
ConfState.auto_leave). Decoding accepts the output of any etcd release, which may contain explicit
zeros, packed lists, unknown fields, or an empty snapshot instead of no snapshot.

For speed, the most frequent fields are encoded by `wire/raftpb.py`. Invalid bytes raise
`MalformedMessage`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as ProtobufMessage

from kvserver.proto import raft_pb2
from kvserver.raft.confchange import restore
from kvserver.raft.errors import InvariantViolation, MalformedMessage
from kvserver.raft.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
    Snapshot,
)
from kvserver.wire import raftpb

# -- encoding


def conf_state_message(state: ConfState) -> raft_pb2.ConfState:
    return raft_pb2.ConfState(
        voters=state.voters,
        learners=state.learners,
        voters_outgoing=state.voters_outgoing,
        learners_next=state.learners_next,
        auto_leave=state.auto_leave,
    )


def snapshot_message(snapshot: Snapshot) -> raft_pb2.Snapshot:
    metadata = raft_pb2.SnapshotMetadata(
        conf_state=conf_state_message(snapshot.conf_state), index=snapshot.index, term=snapshot.term
    )
    starts = [raft_pb2.Entry(Term=term, Index=index) for term, index in snapshot.term_starts]
    return raft_pb2.Snapshot(data=snapshot.data or None, metadata=metadata, term_starts=starts)


def encode_message(message: Message, entries: Sequence[bytes] | None = None) -> bytes:
    """Encode a raftpb.Message. Pass `entries` if the message's entries are already encoded."""
    if entries is None:
        entries = raftpb.encode_entries(message.entries)
    kind, to, from_, term, log_term, index, _, commit, snapshot, reject, hint, context = message
    head = raftpb.message_head(kind, to, from_, term)
    encoded = raftpb.encode_message(head, log_term, index, entries, commit)
    if snapshot is None and not (reject or hint or context):
        return encoded
    rest = raft_pb2.Message(
        snapshot=None if snapshot is None else snapshot_message(snapshot),
        reject=reject or None,
        rejectHint=hint or None,
        context=context or None,
    )
    return encoded + rest.SerializeToString()


def encode_conf_change(change: ConfChange | ConfChangeV2) -> bytes:
    """Encode a configuration change as the `data` of a raft entry."""
    if isinstance(change, ConfChange):
        return raft_pb2.ConfChange(
            ID=change.id or None,
            type=_enum(change.type),
            node_id=change.node_id or None,
            context=change.context or None,
        ).SerializeToString()
    v2 = raft_pb2.ConfChangeV2(transition=_enum(change.transition), context=change.context or None)
    for single in change.changes:
        v2.changes.add(type=_enum(single.type), node_id=single.node_id or None)
    return v2.SerializeToString()


def _enum(number: int) -> Any:
    """Convert an enum value for protobuf. Zero becomes None, so that the field is omitted."""
    return int(number) or None


def conf_change_entry_type(change: ConfChange | ConfChangeV2) -> EntryType:
    if isinstance(change, ConfChange):
        return EntryType.CONF_CHANGE
    return EntryType.CONF_CHANGE_V2


# -- decoding

_T = TypeVar("_T", bound=ProtobufMessage)
_ENTRY_TYPES: Final = tuple(EntryType)
_MESSAGE_TYPES: Final = tuple(MessageType)


def _parse(kind: type[_T], body: bytes) -> _T:
    try:
        return kind.FromString(body)
    except DecodeError as error:
        raise MalformedMessage(f"not a raftpb.{kind.__name__}: {error}") from None


def _entry(pb: raft_pb2.Entry) -> Entry:
    return Entry(pb.Index, pb.Term, _ENTRY_TYPES[pb.Type], pb.Data)


def conf_state_value(message: raft_pb2.ConfState) -> ConfState:
    return ConfState(
        tuple(message.voters),
        tuple(message.learners),
        tuple(message.voters_outgoing),
        tuple(message.learners_next),
        message.auto_leave,
    )


def snapshot_value(message: raft_pb2.Snapshot) -> Snapshot:
    metadata = message.metadata
    state = conf_state_value(metadata.conf_state)
    starts = tuple([(start.Term, start.Index) for start in message.term_starts])
    return Snapshot(metadata.index, metadata.term, state, message.data, starts)


def _snapshot(pb: raft_pb2.Snapshot) -> Snapshot | None:
    """Convert a raftpb.Snapshot to a `Snapshot`. Return None if it is empty, as in the ordinary
    messages of older etcd releases. Raise `MalformedMessage` if its configuration is invalid."""
    if pb.metadata.index == 0:
        return None
    snapshot = snapshot_value(pb)
    with suppress(InvariantViolation):
        if restore(snapshot.conf_state).voters:
            return snapshot
    raise MalformedMessage("the snapshot's configuration is inconsistent or has no voters")


def decode_entry(body: bytes) -> Entry:
    return _entry(_parse(raft_pb2.Entry, body))


def decode_message(body: bytes) -> Message:
    """Decode a raftpb.Message from any etcd release. A message of unknown type gets the type HUP,
    which raft never accepts from the network. Raises `MalformedMessage` if `body` isn't a valid
    message."""
    pb = _parse(raft_pb2.Message, body)
    return Message(
        _MESSAGE_TYPES[pb.type],
        pb.to,
        getattr(pb, "from"),
        pb.term,
        pb.logTerm,
        pb.index,
        tuple([_entry(entry) for entry in pb.entries]),
        pb.commit,
        _snapshot(pb.snapshot) if pb.HasField("snapshot") else None,
        pb.reject,
        pb.rejectHint,
        pb.context,
    )


def decode_conf_change(entry: Entry) -> ConfChange | ConfChangeV2:
    """Decode the change in a CONF_CHANGE or CONF_CHANGE_V2 entry. Raises `MalformedMessage` if the
    entry's data can't be parsed."""
    if entry.type is EntryType.CONF_CHANGE:
        pb = _parse(raft_pb2.ConfChange, entry.data)
        return ConfChange(pb.ID, ConfChangeType(pb.type), pb.node_id, pb.context)
    v2 = _parse(raft_pb2.ConfChangeV2, entry.data)
    return ConfChangeV2(
        tuple(
            ConfChangeSingle(ConfChangeType(single.type), single.node_id) for single in v2.changes
        ),
        ConfChangeTransition(v2.transition),
        v2.context,
    )
