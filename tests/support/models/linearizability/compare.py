"""Compares the response of an acknowledged call with the state of the store at that revision."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kvserver.proto import rpc_pb2 as rpc
from tests.support.models.linearizability.history import WRITES, Operation, kvs_shown
from tests.support.models.linearizability.timeline import Records, Timeline, leaves, plain
from tests.support.models.store import Record, in_interval

JUDGED = (*WRITES, rpc.RangeRequest)


def is_judged(operation: Operation) -> bool:
    return operation.is_acknowledged and isinstance(operation.request, JUDGED)


def can_store(request: Any) -> bool:
    return isinstance(request, (*WRITES, rpc.LeaseRevokeRequest))


def is_candidate(operation: Operation) -> bool:
    """Whether the call may have created a revision that no response confirms."""
    if isinstance(operation.request, rpc.LeaseRevokeRequest):
        return not operation.is_refused
    return operation.is_unknown and can_store(operation.request)


def answer_fault(timeline: Timeline, operation: Operation) -> tuple[str, Records]:
    """Check a response. Returns the error ("" if there is none) and the records that the call
    wrote.

    `timeline` must include the state that the call found: the revision before its own for a write,
    else the revision in its header.
    """
    found = operation.revision - operation.has_changed
    effect = timeline.effect(operation.request, found)
    if isinstance(effect, str):
        return f"a call that {effect}, was acknowledged at revision {operation.revision}", []
    if bool(effect.records) != operation.has_changed:
        claimed = "something" if operation.has_changed else "nothing"
        would = "something" if effect.records else "nothing"
        return f"changed {claimed} by its answer, {would} by the state of revision {found}", []
    if effect.answer != plain(operation.response):
        expected = type(operation.response).FromString(effect.answer)
        return f"revision {found} would answer {_flat(expected)}", effect.records
    return "", effect.records


def witnesses(
    operation: Operation, timeline: Timeline, writers: Mapping[int, Operation]
) -> tuple[Operation, ...]:
    """Return the calls involved in a wrong response: the call itself, and the writers of the
    returned and the expected values."""
    revisions = {kv.mod_revision for kv in kvs_shown(operation.response)}
    intervals = [(p.key, getattr(p, "range_end", b"")) for p in leaves(operation.request)]
    found = min(operation.revision - operation.has_changed, timeline.revision)
    revisions.update(r.main for r in timeline.records_of(intervals, found, all_of=True)[-3:])
    involved = [writers[revision] for revision in sorted(revisions) if revision in writers]
    return tuple(dict.fromkeys([*involved, operation]))


def may_store(request: Any, records: Records) -> bool:
    """Whether the request may have written these records. This quick check has false positives."""
    if isinstance(request, rpc.LeaseRevokeRequest):
        return all(record.kv is None for record in records)
    parts = [p for p in leaves(request) if not isinstance(p, (rpc.RangeRequest, rpc.Compare))]
    return all(any(_may_store(part, record) for part in parts) for record in records)


def _may_store(part: Any, record: Record) -> bool:
    if isinstance(part, rpc.PutRequest):
        return (
            record.kv is not None
            and part.key == record.key
            and (part.ignore_value or part.value == record.kv.value)
        )
    return record.kv is None and in_interval(record.key, part.key, part.range_end)


def same_changes(first: Records, second: Records) -> bool:
    return [_change(record) for record in first] == [_change(record) for record in second]


def _change(record: Record) -> tuple[int, bytes, bytes]:
    return record.main, record.disk_key(), record.disk_value()


def brief(records: Iterable[Record]) -> str:
    parts = []
    for record in records:
        value = "deleted" if record.kv is None else f"{record.kv.value!r} v{record.kv.version}"
        parts.append(f"{record.key!r}: {value}")
    return "{" + ", ".join(parts) + "}"


def _flat(message: Any) -> str:
    return " ".join(str(message).split()) or "an empty answer"
