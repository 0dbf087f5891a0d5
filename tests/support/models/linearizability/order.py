"""Checks of revisions against real time, which need no model of the store."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from tests.support.models.linearizability.history import NEVER, Operation, Violation


def order_violations(operations: Sequence[Operation], start: int) -> Iterator[Violation]:
    """Yield the violations of real-time order. `start` is the revision before the first
    operation."""
    shown = [operation for operation in operations if operation.revision]
    yield from _twice(shown)
    writes = [operation for operation in shown if operation.has_changed]
    strict = [operation for operation in shown if not operation.is_local]
    for operation in strict:
        if operation.revision - operation.has_changed < start:
            text = f"revision {operation.revision} was answered, but {start} was there before"
            yield Violation("order", text, (operation,))
    local = [operation for operation in shown if operation.is_local]
    yield from _backwards(strict, strict)
    yield from _future(local, writes)
    by_member = defaultdict(list)
    for operation in local:
        by_member[operation.member].append(operation)
    for reads in by_member.values():
        for violation in _backwards(reads, reads):
            text = f"a local read went back on one member; {violation.text}"
            yield Violation("local", text, violation.operations)


def _twice(operations: Iterable[Operation]) -> Iterator[Violation]:
    writers: dict[int, Operation] = {}
    for operation in operations:
        if not operation.has_changed:
            continue
        other = writers.setdefault(operation.revision, operation)
        if other is not operation:
            text = f"revision {operation.revision} was acknowledged to two writes"
            yield Violation("order", text, (other, operation))


def _backwards(before: Sequence[Operation], after: Sequence[Operation]) -> Iterator[Violation]:
    """Report calls that saw an older revision than a call that completed before they were sent."""
    for highest, operation in _with_highest_before(before, after):
        is_after = operation.place > highest.place
        if not is_after and (operation.place < highest.place or operation.has_changed):
            text = (
                f"revision {operation.revision} was answered to a call sent after "
                f"revision {highest.revision} had been seen"
            )
            yield Violation("order", text, (highest, operation))


def _future(reads: Sequence[Operation], writes: Sequence[Operation]) -> Iterator[Violation]:
    """Report serializable reads that return a write that was sent after they completed."""
    for highest, write in _with_highest_before(reads, writes):
        if highest.revision >= write.revision:
            text = f"revision {highest.revision} was read before the write of it was sent"
            yield Violation("order", text, (highest, write))


def _with_highest_before(
    before: Sequence[Operation], after: Sequence[Operation]
) -> Iterator[tuple[Operation, Operation]]:
    """Pair each call in `after` with the highest-revision call that completed before it was
    sent."""
    complete = sorted(
        (operation for operation in before if operation.completed is not None),
        key=lambda operation: operation.completed or 0,
    )
    highest: Operation | None = None
    position = 0
    for operation in sorted(after, key=lambda operation: operation.invoked):
        while position < len(complete) and (complete[position].completed or 0) < operation.invoked:
            candidate = complete[position]
            position += 1
            if highest is None or candidate.place > highest.place:
                highest = candidate
        if highest is not None:
            yield highest, operation


class Bounds:
    """Records when each revision was first seen by a client. Its write must have been sent
    earlier."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        self._seen: dict[int, float] = {}
        for operation in operations:
            if operation.revision and operation.completed is not None:
                # A write proves the revision before its own, any other call the one in its header.
                shown = operation.revision - 1 if operation.has_changed else operation.revision
                self._seen[shown] = min(self._seen.get(shown, NEVER), operation.completed)
        earliest = NEVER
        for revision in range(max(self._seen, default=0), -1, -1):
            earliest = self._seen[revision] = min(earliest, self._seen.get(revision, NEVER))

    def allow(self, operation: Operation, revision: int) -> bool:
        """Whether a call may have created `revision`. An acknowledged revoke can only have created
        the revision in its response."""
        if operation.revision:
            return operation.revision == revision
        return operation.invoked <= self.seen_by(revision)

    def seen_by(self, revision: int) -> float:
        """Return the time of the first response that shows this revision or a later one."""
        return self._seen.get(revision, NEVER)
