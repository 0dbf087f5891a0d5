"""Describes the result of each transaction (batch) that an import or a rollback of keys writes.

If a batch's keys were changed concurrently, only that batch is skipped. A failed call ends the
whole job."""

from __future__ import annotations

from dataclasses import dataclass

from console.domain.keys.txn import TxnResult
from kvserver.admin.batches import Change


@dataclass(frozen=True, slots=True)
class BatchResult:
    """The result of writing one batch. `state` is done, conflict (nothing was written), failed or
    unknown. `conflicts` are the keys that had changed."""

    number: int
    changes: int
    first: bytes
    last: bytes
    state: str
    revision: int = 0
    conflicts: tuple[bytes, ...] = ()
    detail: str = ""


def result_of(number: int, batch: list[Change], result: TxnResult) -> BatchResult:
    if result.succeeded:
        return _result(number, batch, "done", revision=result.revision)
    found = [answer.keys[0].mod_revision if answer.keys else 0 for answer in result.answers]
    conflicts = [c.key for c, mod in zip(batch, found, strict=True) if mod != c.base]
    return _result(number, batch, "conflict", revision=result.revision, conflicts=tuple(conflicts))


def already_applied(number: int, batch: list[Change]) -> BatchResult:
    return _result(number, batch, "done", detail="already applied when the job was resumed")


def failed(number: int, batch: list[Change], state: str, detail: str) -> BatchResult:
    return _result(number, batch, state, detail=detail)


def _result(
    number: int,
    batch: list[Change],
    state: str,
    revision: int = 0,
    conflicts: tuple[bytes, ...] = (),
    detail: str = "",
) -> BatchResult:
    first, last = batch[0].key, batch[-1].key
    return BatchResult(number, len(batch), first, last, state, revision, conflicts, detail)
