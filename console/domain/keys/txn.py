"""The results of etcd transactions."""

from __future__ import annotations

from dataclasses import dataclass

from console.domain.records import Key
from kvserver.client.key_ranges import KeyRange
from kvserver.client.txn import Compare, Delete, Operation, Put


@dataclass(frozen=True, slots=True)
class OperationResult:
    """The result of one operation of a transaction. `count` is the number of keys that matched or
    were deleted. For a get, `keys` has the first matching keys."""

    operation: Operation
    keys: tuple[Key, ...] = ()
    count: int = 0


@dataclass(frozen=True, slots=True)
class TxnResult:
    succeeded: bool
    revision: int
    answers: tuple[OperationResult, ...]
    cluster_id: int = 0

    @property
    def writes(self) -> list[Put | Delete]:
        """The operations that changed keys. If there are none, the transaction created no new
        revision."""
        writes: list[Put | Delete] = []
        for answer in self.answers:
            operation = answer.operation
            if isinstance(operation, Put) or (isinstance(operation, Delete) and answer.count):
                writes.append(operation)
        return writes


def none_newer(keys: KeyRange, revision: int) -> Compare:
    """A compare that succeeds if no key of the range was written after `revision`."""
    return Compare(keys.start, "mod", "<", revision + 1, keys.end)
