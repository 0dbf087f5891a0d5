"""Bugs in deadlines, locks and elections, long deletions and restored data."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.limits import WorkLimits
from kvserver.rpc.concurrency import lock_queue
from kvserver.storage.mvcc import event
from kvserver.watch.deletion_sender import ResponseQueue
from kvserver.wire.varint import read_varint
from tests.sim.mutants.mutant import Mutant, by_name
from tests.support.sim import machine

EVERY_DELETION_IS_LONG = WorkLimits(long_delete_keys=0, revision_step_events=1)


def ends_writes_with_deadline_exceeded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: writes fail with DEADLINE_EXCEEDED early, so that clients retry them."""
    monkeypatch.setattr(machine, "mark_writes", lambda methods: None)


def waits_only_for_the_direct_predecessor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a waiter that leaves the middle of the queue passes the lock to the next one."""

    async def wait(self: lock_queue.LockQueue, call: Any, participant: Any) -> Any:
        order = lock_queue.rpc_pb2.RangeRequest.DESCEND
        request = lock_queue._first_by_create_revision(
            participant.prefix, order, max_create_revision=participant.revision - 1
        )
        response = await self.client.range_(call, request)
        if response.kvs:
            await self._wait_for_deletion(response.kvs[0].key, response.header.revision)
        own = await self.client.range_(call, lock_queue.rpc_pb2.RangeRequest(key=participant.key))
        return own.header if own.kvs else None

    monkeypatch.setattr(lock_queue.LockQueue, "wait", wait)


def sends_later_events_before_those_of_a_long_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ResponseQueue, "send", lambda self, body: self._output.send(body))


def assumes_that_every_record_has_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: the empty record that a restore with bumped revisions leaves is not handled."""

    def create_revision_of(record: bytes) -> int:
        size, at = read_varint(record, 1)
        return read_varint(record, at + size + 1)[0]

    monkeypatch.setattr(event, "create_revision_of", create_revision_of)


MUTANTS = by_name(
    Mutant(
        ends_writes_with_deadline_exceeded,
        1,
        "applied twice",
        faults=("clock drift", "slow disk", "delay"),
    ),
    Mutant(
        waits_only_for_the_direct_predecessor,
        1,
        "queue",
        faults=("delay",),
        changes={"contenders": 4},
    ),
    Mutant(
        sends_later_events_before_those_of_a_long_deletion,
        1,
        "not ordered",
        faults=("slow disk",),
        changes={"work_limits": EVERY_DELETION_IS_LONG},
    ),
    Mutant(
        assumes_that_every_record_has_a_key,
        1,
        "IndexError",
        faults=("delay",),
        changes={"bump": 1000},
    ),
)
