"""Stores the cluster's active alarms. An alarm is a pair of a member ID and an alarm type
(spec/maintenance.md §2)."""

from __future__ import annotations

from kvserver.membership.membership import Tables
from kvserver.proto import rpc_pb2

NONE = 0
NOSPACE = 1
CORRUPT = 2


def alarm_name(kind: int) -> str:
    """Return etcd's name for an alarm type, or its number if the type is unknown. Newer members and
    any client may activate an unknown type."""
    known = rpc_pb2.AlarmType.DESCRIPTOR.values_by_number.get(kind)
    return str(kind) if known is None else str(known.name)


class Alarms:
    """The state machine of active alarms. Only applied raft entries change it."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._pairs: dict[tuple[int, int], None] = {}
        self.has_nospace = False
        self.has_corrupt = False

    def restore(self) -> None:
        self._pairs = {}
        for key, _ in self._tables.items("alarm"):
            member = rpc_pb2.AlarmMember.FromString(key)
            self._pairs[member.memberID, member.alarm] = None
        self._refresh()

    def pairs(self, kind: int = NONE) -> list[tuple[int, int]]:
        """Return the active (member, type) pairs, optionally of one type only."""
        return [(member, active) for member, active in self._pairs if kind in (NONE, active)]

    def activate(self, member: int, kind: int) -> list[tuple[int, int]]:
        """Activate an alarm and return the (member, type) pairs for the response. This is
        idempotent, and the type NONE is ignored (spec/maintenance.md A3)."""
        if kind == NONE:
            return []
        pair = (member, kind)
        if pair not in self._pairs:
            self._pairs[pair] = None
            self._tables.put("alarm", _record(member, kind), b"")
            self._refresh()
        return [pair]

    def deactivate(self, member: int, kind: int) -> list[tuple[int, int]]:
        """Deactivate the alarm with exactly this member and type; there are no wildcards. Return a
        list with its (member, type) pair, or an empty list if the alarm wasn't active."""
        pair = (member, kind)
        if pair not in self._pairs:
            return []
        del self._pairs[pair]
        self._tables.delete("alarm", _record(member, kind))
        self._refresh()
        return [pair]

    def _refresh(self) -> None:
        kinds = {kind for _, kind in self._pairs}
        self.has_nospace = NOSPACE in kinds
        self.has_corrupt = CORRUPT in kinds


def _record(member: int, kind: int) -> bytes:
    return rpc_pb2.AlarmMember(memberID=member, alarm=kind).SerializeToString()  # type: ignore[arg-type]
