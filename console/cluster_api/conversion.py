"""Converts gRPC messages to records. Pure functions, used by this package only."""

from __future__ import annotations

from console.domain.records import Event, Key
from kvserver.proto import kv_pb2


def key(kv: kv_pb2.KeyValue, *, has_value: bool) -> Key:
    return Key(
        key=kv.key,
        value=kv.value if has_value else None,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        lease=kv.lease,
    )


def event(one: kv_pb2.Event) -> Event:
    """On the wire a deleted key has nothing but its name and the revision (spec/watch.md V2)."""
    is_delete = one.type == kv_pb2.Event.DELETE
    return Event(
        revision=one.kv.mod_revision,
        key=one.kv.key,
        is_delete=is_delete,
        now=None if is_delete else key(one.kv, has_value=True),
        prev=key(one.prev_kv, has_value=True) if one.HasField("prev_kv") else None,
    )
