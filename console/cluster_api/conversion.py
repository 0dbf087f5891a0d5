"""Converts gRPC messages to records. Pure functions, used by this package only."""

from __future__ import annotations

from console.domain.records import Event, Key
from console.domain.values.masking import labelled
from kvserver.proto import kv_pb2


def key(kv: kv_pb2.KeyValue, *, has_value: bool) -> Key:
    return Key(
        key=kv.key,
        value=labelled(kv.key, kv.value) if has_value else None,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        lease=kv.lease,
    )


def event(message: kv_pb2.Event) -> Event:
    """Convert a watch event to a record. A deletion has only key and revision (spec/watch.md
    V2)."""
    is_delete = message.type == kv_pb2.Event.DELETE
    return Event(
        revision=message.kv.mod_revision,
        key=message.kv.key,
        is_delete=is_delete,
        now=None if is_delete else key(message.kv, has_value=True),
        prev=key(message.prev_kv, has_value=True) if message.HasField("prev_kv") else None,
    )
