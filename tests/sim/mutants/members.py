"""Bugs for the real members of a chaos run (`python -m tests.support.chaos --plant`).

tests/support/chaos/planted.py starts a member with them.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from kvserver.app import bootstrap, services
from kvserver.apply.applier import Applier
from kvserver.member.loop import MemberLoop
from kvserver.raft.plan import AppendEntries
from kvserver.raft.rawnode import RawNode
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.mvcc.event import Event
from kvserver.storage.mvcc.store import Store
from kvserver.transport.http2 import grpc_call
from kvserver.watch.hub import WatchHub
from kvserver.watch.watcher import Watcher
from tests.sim.mutants.mutant import Plant

EVERY = 7


def stale_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: linearizable reads are answered from local state, without asking the other members."""
    monkeypatch.setattr(RawNode, "is_read_index_applied", lambda self: True)


def diverging_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: one member sometimes stores a different value than the others."""
    if not any(argument == "--name=m1" for argument in sys.argv):
        return
    counter, good = itertools.count(1), Store.write_put

    def write_put(self: Store, key: bytes, value: bytes, lease: int, main: int, sub: int) -> None:
        wrong = value + b"?" if next(counter) % EVERY == 0 else value
        good(self, key, wrong, lease, main, sub)

    monkeypatch.setattr(Store, "write_put", write_put)


def lost_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: synced watchers miss some revisions."""
    counter, good = itertools.count(1), WatchHub.notify

    def notify(self: WatchHub, revision: int, events: Sequence[Event]) -> None:
        good(self, revision, [] if next(counter) % EVERY == 0 else events)

    monkeypatch.setattr(WatchHub, "notify", notify)


def early_durability(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: entries count as durable while they are still being written."""
    append = MemberLoop._append_entries

    def append_entries(self: MemberLoop, step: AppendEntries) -> None:
        append(self, step)
        if step.must_sync:
            self._persisted(step.number)
            self.wake()

    monkeypatch.setattr(MemberLoop, "_append_entries", append_entries)
    monkeypatch.setattr(MemberLoop, "_appended", lambda self, number: self.wake())


def skipped_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: the WAL is written but not synced."""
    write = RealFileSystem.write

    def unsynced(
        self: RealFileSystem, handle: int, data: bytes, offset: int, *, sync: bool
    ) -> None:
        write(self, handle, data, offset, sync=False)

    monkeypatch.setattr(RealFileSystem, "write", unsynced)


def watch_past_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a slow watcher continues at the compact revision instead of being cancelled."""

    def skip(self: WatchHub, watcher: Watcher) -> bool:
        watcher.next_revision = max(watcher.next_revision, self._history.compact_revision)
        return False

    monkeypatch.setattr(WatchHub, "_cancel_if_compacted", skip)


def returning_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a revoked lease stays in the database, so it returns after a restart."""

    def lease_revoke(self: Applier, request: Any, now: float) -> tuple[int, bytes]:
        keys = self.lessor.revoke(request.ID)
        return self.store.lease_revoke_keys(keys), b""

    monkeypatch.setattr(Applier, "_lease_revoke", lease_revoke)


def entry_applied_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: after a restart, the last applied entry is applied again."""
    reopen = bootstrap._reopen

    def one_too_early(*arguments: Any) -> bootstrap.Recovered:
        found = reopen(*arguments)
        return replace(found, applied_index=max(found.applied_index - 1, found.snapshot_index))

    monkeypatch.setattr(bootstrap, "_reopen", one_too_early)


def early_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: writes fail with DEADLINE_EXCEEDED before their deadline, so clients retry them."""
    monkeypatch.setattr(services, "mark_writes", lambda methods: None)
    monkeypatch.setattr(grpc_call, "expiry_seconds", lambda method, seconds: seconds - 0.015)


MEMBER_MUTANTS: dict[str, Plant] = {
    plant.__name__: plant
    for plant in (
        stale_reads,
        diverging_state,
        lost_events,
        early_durability,
        skipped_sync,
        watch_past_compaction,
        returning_lease,
        entry_applied_twice,
        early_deadlines,
    )
}
