"""Checks a history without a known log, by searching for a log that explains every response.

Acknowledged writes have the revisions of their headers. For each revision in between, every call of
unknown outcome that fits is tried: it was sent before any client saw the revision, is not used yet,
and writes what later responses show of that revision. After each revision, the calls that saw it
are compared with the state. If one disagrees, the search returns to the last choice. A state that
was reached before with the same calls is not tried again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from kvserver.proto import kv_pb2
from tests.support.models.linearizability.compare import (
    answer_fault,
    is_candidate,
    is_judged,
    witnesses,
)
from tests.support.models.linearizability.history import Operation, Start, Violation, kvs_shown
from tests.support.models.linearizability.order import Bounds
from tests.support.models.linearizability.timeline import Records, Timeline, as_events


class GivenUp(Exception):
    """The search reached its step limit."""


@dataclass(slots=True)
class _Choice:
    """A backtracking point: the calls that may have created the revision after `revision`. `chosen`
    is the one being tried."""

    revision: int
    left: list[tuple[Operation, Records]]
    chosen: Operation | None = None


class Search:
    """The backtracking search for one history. If it succeeds, `timeline` holds the log."""

    def __init__(self, operations: Sequence[Operation], start: Start, steps_max: int) -> None:
        self.timeline = Timeline(start)
        self.writers = {call.revision: call for call in operations if call.has_changed}
        self.start = start
        self._acknowledged = dict(self.writers)
        self._last = max((call.revision for call in operations), default=start.revision)
        self._seen_by: dict[int, list[Operation]] = defaultdict(list)
        for call in operations:
            if is_judged(call) and not call.has_changed:
                self._seen_by[call.revision].append(call)
        self._usable = sorted(
            (call for call in operations if is_candidate(call)), key=lambda call: call.invoked
        )
        self._bounds = Bounds(operations)
        self._shown: dict[int, dict[bytes, kv_pb2.KeyValue]] = defaultdict(dict)
        for call in operations:
            if call.is_acknowledged:
                for kv in kvs_shown(call.response):
                    self._shown[kv.mod_revision].setdefault(kv.key, kv)
        self._used: set[Operation] = set()
        self._choices: list[_Choice] = []
        self._visited: set[object] = set()
        self._steps_left = steps_max
        self._deepest: tuple[int, Violation] = (-1, Violation("origin", "nothing"))

    @property
    def unknown_that_happened(self) -> int:
        return sum(call.is_unknown for call in self._used)

    def events(self) -> dict[int, list[kv_pb2.Event]]:
        first = self.start.revision + 1
        everything: dict[int, Records] = {r: [] for r in range(first, self.timeline.revision + 1)}
        for record in self.timeline.records_of([(b"\0", b"\0")], self._last, all_of=True):
            if record.main >= first:
                everything[record.main].append(record)
        return {revision: as_events(records) for revision, records in everything.items()}

    def violation(self) -> Violation | None:
        """Run the search and return a violation, or None if a log was found. Raises GivenUp."""
        if not self._all_agree() and not self._backtrack():
            return self._deepest[1]
        while self.timeline.revision < self._last:
            if not self._advance() and not self._backtrack():
                return self._deepest[1]
        return None

    def _advance(self) -> bool:
        """Advance by one revision; False if no call fits."""
        revision = self.timeline.revision + 1
        known = self._acknowledged.get(revision)
        if known is None:
            self._choices.append(_Choice(revision - 1, self._candidates(revision)))
            return self._try_next()
        self._count()
        fault, records = answer_fault(self.timeline, known)
        if fault:
            self._note(known, fault)
            return False
        self.timeline.append(records)
        return self._all_agree()

    def _backtrack(self) -> bool:
        """Return to the last choice with an untried call; False if there is none."""
        while self._choices:
            choice = self._choices[-1]
            self.timeline.cut(choice.revision)
            if choice.chosen is not None:
                self._used.discard(choice.chosen)
                self.writers.pop(choice.revision + 1, None)
                choice.chosen = None
            if not choice.left:
                self._choices.pop()
            elif self._try_next():
                return True
        return False

    def _try_next(self) -> bool:
        choice = self._choices[-1]
        if not choice.left:
            text = f"no call fits revision {choice.revision + 1}"
            self._note_violation(Violation("origin", text, self._around(choice.revision + 1)))
            return False
        operation, records = choice.left.pop(0)
        choice.chosen = operation
        self._used.add(operation)
        self.writers[choice.revision + 1] = operation
        self.timeline.append(records)
        return self._all_agree()

    def _candidates(self, revision: int) -> list[tuple[Operation, Records]]:
        configuration = (revision, frozenset(self._used), self.timeline.live_now())
        if configuration in self._visited:
            return []
        self._visited.add(configuration)
        found: list[tuple[Operation, Records]] = []
        alike: set[tuple[type, bytes]] = set()
        for call in self._usable:
            if call in self._used or not self._bounds.allow(call, revision):
                continue
            # Equal requests are interchangeable: each fits all later revisions too.
            request = (type(call.request), call.request.SerializeToString(deterministic=True))
            if call.is_unknown and request in alike:
                continue
            records = self._fitting(call, revision)
            if records:
                alike.add(request)
                found.append((call, records))
        return found

    def _fitting(self, operation: Operation, revision: int) -> Records:
        """Return the records that the call would write at `revision`, or none if responses
        contradict them."""
        shown = self._shown.get(revision, {})
        self._count()
        effect = self.timeline.effect(operation.request, revision - 1)
        if isinstance(effect, str):
            return []
        stored = {record.key: record.kv for record in effect.records}
        return effect.records if all(stored.get(k) == kv for k, kv in shown.items()) else []

    def _all_agree(self) -> bool:
        """Whether all calls that saw the current revision agree with the state."""
        for call in self._seen_by.get(self.timeline.revision, ()):
            self._count()
            fault, _ = answer_fault(self.timeline, call)
            if fault:
                self._note(call, fault)
                return False
        return True

    def _count(self) -> None:
        self._steps_left -= 1
        if self._steps_left < 0:
            raise GivenUp

    def _note(self, operation: Operation, fault: str) -> None:
        involved = witnesses(operation, self.timeline, self.writers)
        self._note_violation(Violation("replay", f"a wrong answer: {fault}", involved))

    def _note_violation(self, violation: Violation) -> None:
        """Keep the violation of the attempt that got furthest, which is the one that is
        reported."""
        if self.timeline.revision > self._deepest[0]:
            self._deepest = (self.timeline.revision, violation)

    def _around(self, revision: int) -> tuple[Operation, ...]:
        """Return the acknowledged calls closest to a revision whose responses prove that it
        exists."""
        above = [call for call in self._acknowledged.values() if call.revision > revision]
        for seen in self._seen_by.values():
            above.extend(call for call in seen if call.revision >= revision)
        below = [call for call in self._acknowledged.values() if call.revision < revision]
        nearest_below = sorted(below, key=lambda call: call.revision)[-1:]
        return (*nearest_below, *sorted(above, key=lambda call: call.revision)[:2])
