"""Checks a history against a known log. Each call is compared with the log, and each revision is
matched to a call."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from tests.support.models.linearizability.compare import (
    answer_fault,
    brief,
    can_store,
    is_candidate,
    is_judged,
    may_store,
    same_changes,
    witnesses,
)
from tests.support.models.linearizability.history import Operation, Start, Violation
from tests.support.models.linearizability.order import Bounds
from tests.support.models.linearizability.timeline import Timeline, as_records
from tests.support.models.watch_checks import Truth


class Replay:
    """Checks one history against one log. `violations` can be iterated once."""

    def __init__(self, operations: Sequence[Operation], start: Start, events: Truth) -> None:
        self.operations = operations
        self.start = start
        self.timeline = Timeline(start)
        self.events = {revision: as_records(events[revision]) for revision in sorted(events)}
        self.writers = {call.revision: call for call in operations if call.has_changed}
        """The call that created each revision. It starts with the acknowledged writes."""
        self.unknown_that_happened = 0

    def violations(self) -> Iterator[Violation]:
        yield from self._read_log()
        for operation in self.operations:
            if is_judged(operation):
                yield from self._check_response(operation)
        yield from self._match_revisions()

    def _read_log(self) -> Iterator[Violation]:
        for revision, records in self.events.items():
            if revision <= self.start.revision:
                continue
            if revision != self.timeline.revision + 1 or not records:
                text = f"the log goes from revision {self.timeline.revision} to {revision}"
                yield Violation("replay", text)
                return
            self.timeline.append(records)

    def _check_response(self, operation: Operation) -> Iterator[Violation]:
        revision, last = operation.revision, self.timeline.revision
        if revision > last:
            what = "a write was lost" if operation.has_changed else "a read from nowhere"
            text = f"{what}: revision {revision} is beyond the log's end, {last}"
            yield Violation("replay", text, (operation,))
            return
        if revision - operation.has_changed < self.start.revision:
            return  # The member lagged at the start, and its state at that time is unknown.
        fault, records = answer_fault(self.timeline, operation)
        if fault:
            involved = witnesses(operation, self.timeline, self.writers)
            yield Violation("replay", f"a wrong answer: {fault}", involved)
        elif operation.has_changed and not same_changes(records, self.events[revision]):
            text = (
                f"an acknowledged write is not in the log: revision {revision} should be "
                f"{brief(records)} and is {brief(self.events[revision])}"
            )
            yield Violation("replay", text, (operation,))

    def _match_revisions(self) -> Iterator[Violation]:
        """Match each remaining revision to a different call (bipartite matching by augmenting
        paths)."""
        bounds = Bounds(self.operations)
        usable = [call for call in self.operations if is_candidate(call)]
        candidates: dict[int, list[Operation]] = defaultdict(list)
        first = self.start.revision + 1
        gaps = [r for r in range(first, self.timeline.revision + 1) if r not in self.writers]
        for revision in gaps:
            for call in usable:
                if bounds.allow(call, revision) and self._may_have_created(call, revision):
                    candidates[revision].append(call)
        taken: dict[Operation, int] = {}
        for revision in gaps:
            if not _assign(revision, candidates, taken, set()):
                yield self._orphan(revision, usable, bounds)
        self.writers.update({revision: call for call, revision in taken.items()})
        self.unknown_that_happened = sum(call.is_unknown for call in taken)

    def _may_have_created(self, operation: Operation, revision: int) -> bool:
        records = self.events[revision]
        if not may_store(operation.request, records):
            return False
        effect = self.timeline.effect(operation.request, revision - 1)
        return not isinstance(effect, str) and same_changes(effect.records, records)

    def _orphan(self, revision: int, usable: Sequence[Operation], bounds: Bounds) -> Violation:
        records = self.events[revision]
        alike = [
            call
            for call in self.operations
            if can_store(call.request) and may_store(call.request, records)
        ]
        text = f"no call of its own made revision {revision}: {brief(records)}"
        if any(call.is_refused for call in alike):
            text += "; a refused one would have"
        elif any(call in usable and not bounds.allow(call, revision) for call in alike):
            text += "; it was seen before it was sent"
        elif alike:
            text += "; applied twice?"
        return Violation("origin", text, tuple(alike))


def _assign(
    revision: int,
    candidates: dict[int, list[Operation]],
    taken: dict[Operation, int],
    tried: set[Operation],
) -> bool:
    for call in candidates[revision]:
        if call in tried:
            continue
        tried.add(call)
        if call not in taken or _assign(taken[call], candidates, taken, tried):
            taken[call] = revision
            return True
    return False
