"""Checks linearizability by its definition: tries every order of the calls to explain the
responses.

For histories of a few calls. It shares only the messages and the model with the checker.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import combinations, permutations
from typing import Any

from kvserver import errors
from kvserver.proto import rpc_pb2 as rpc
from tests.support.models.linearizability import Operation
from tests.support.models.linearizability.timeline import plain
from tests.support.models.store import Model


def is_explained(operations: Sequence[Operation]) -> bool:
    local = [call for call in operations if call.is_local and call.is_acknowledged]
    if not _local_reads_advance(local):
        return False
    strict = [call for call in operations if not call.is_local]
    certain = [call for call in strict if call.is_acknowledged]
    unknown = [call for call in strict if call.is_unknown]
    for count in range(len(unknown) + 1):
        for happened in combinations(unknown, count):
            if any(_explains(order, local) for order in _orders([*certain, *happened])):
                return True
    return False


def precedes(first: Operation, second: Operation) -> bool:
    return first.completed is not None and first.completed < second.invoked


def _orders(operations: Sequence[Operation]) -> Iterator[Sequence[Operation]]:
    for order in permutations(operations):
        if not any(precedes(b, a) for i, a in enumerate(order) for b in order[i + 1 :]):
            yield order


def _local_reads_advance(local: Sequence[Operation]) -> bool:
    return not any(
        a.member == b.member and precedes(a, b) and a.revision > b.revision
        for a in local
        for b in local
    )


@dataclass(slots=True)
class Outcomes:
    """A model store that runs calls and records the state that each of them saw."""

    model: Model = field(default_factory=Model)
    writers: list[Operation] = field(default_factory=list)

    def run(self, operation: Operation) -> bool:
        """Run a call; returns whether its response equals the recorded one."""
        try:
            answer = run(self.model, operation.request)
        except errors.RequestError:
            return not operation.is_acknowledged
        if len(self.writers) < self.model.revision - 1:
            self.writers.append(operation)
        if operation.is_unknown:
            return True
        is_same = plain(answer) == plain(operation.response)
        return is_same and operation.revision == self.model.revision


def _explains(order: Sequence[Operation], local: Sequence[Operation]) -> bool:
    outcomes = Outcomes()
    left = list(local)
    for operation in (None, *order):
        if operation is not None and not outcomes.run(operation):
            return False
        left = [read for read in left if not _is_shown_now(outcomes, read)]
    return not left


def _is_shown_now(outcomes: Outcomes, read: Operation) -> bool:
    if read.revision != outcomes.model.revision:
        return False
    if any(precedes(read, writer) for writer in outcomes.writers):
        return False
    return plain(run(outcomes.model, read.request)) == plain(read.response)


def run(model: Model, request: Any) -> Any:
    if isinstance(request, rpc.PutRequest):
        return model.put(request)
    if isinstance(request, rpc.DeleteRangeRequest):
        return model.delete_range(request)
    if isinstance(request, rpc.TxnRequest):
        return model.txn(request)
    return model.range_(request)
