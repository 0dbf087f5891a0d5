"""Converts raft's values to and from the protobuf messages in WAL records (spec/raft-wire.md §1,
§7).

Fields are written even if they are zero, as etcd up to 3.6 does, because all releases and tools can
read that. Raft entries are encoded by `wire/wal_frame.py`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvserver.proto import legacy_pb2, raft_pb2, record_pb2
from kvserver.raft.codec import conf_state_message, conf_state_value
from kvserver.raft.types import ConfState, Entry, EntryType, HardState
from kvserver.storage.wal.errors import WalDamaged
from kvserver.wire.raftpb import entry_type_of

ENTRY_TYPES: Final = tuple(EntryType)


@dataclass(frozen=True, slots=True)
class SnapshotRecord:
    """The WAL record of a saved snapshot. etcd writes `conf_state` since 3.5."""

    index: int
    term: int
    conf_state: ConfState | None = None


class WalMetadata(NamedTuple):
    """The member and the cluster that a log belongs to."""

    node_id: int
    cluster_id: int


def encode_metadata(metadata: WalMetadata) -> bytes:
    message = legacy_pb2.Metadata(NodeID=metadata.node_id, ClusterID=metadata.cluster_id)
    return message.SerializeToString()


def decode_metadata(data: bytes) -> WalMetadata:
    """Decode the data of a metadata record. Raises `WalDamaged` if it is malformed."""
    try:
        message = legacy_pb2.Metadata.FromString(data)
    except DecodeError:
        raise WalDamaged("wal: unreadable metadata") from None
    return WalMetadata(message.NodeID, message.ClusterID)


def decode_hard_state(data: bytes) -> HardState:
    message = raft_pb2.HardState.FromString(data)
    return HardState(message.term, message.vote, message.commit)


def entry_value(message: raft_pb2.Entry, data: bytes) -> Entry:
    """Convert `message`, parsed from `data`, to an Entry. An unknown type raises ValueError."""
    kind = message.Type
    # Protobuf reads an unknown enum value as 0, so look at the encoded type too.
    if not kind and entry_type_of(data):
        raise ValueError(f"unknown entry type {entry_type_of(data)}")
    return Entry(message.Index, message.Term, ENTRY_TYPES[kind], message.Data)


def encode_snapshot_record(record: SnapshotRecord) -> bytes:
    message = record_pb2.Snapshot(index=record.index, term=record.term)
    if record.conf_state is not None:
        message.conf_state.CopyFrom(conf_state_message(record.conf_state))
    return message.SerializeToString()


def decode_snapshot_record(data: bytes) -> SnapshotRecord:
    message = record_pb2.Snapshot.FromString(data)
    state = conf_state_value(message.conf_state) if message.HasField("conf_state") else None
    return SnapshotRecord(message.index, message.term, state)
