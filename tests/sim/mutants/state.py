"""Bugs in the application of committed entries: store, watches, leases and flushes."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.app.member_parts import MemberParts
from kvserver.member.applying.snapshot_installer import SnapshotInstaller
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.periodic_tasks import PeriodicTasks
from kvserver.member.proposals import ProposalQueue
from kvserver.proto import rpc_pb2
from kvserver.storage.backend.api import Job
from kvserver.storage.mvcc import key_history
from kvserver.storage.mvcc.key_history import KeyHistory
from kvserver.watch.stream import BROADCAST_ID, WatchStream
from tests.sim import schedules
from tests.sim.mutants.mutant import Mutant, by_name
from tests.support.sim.machine import Settings
from tests.support.storage.memory_backend import MemoryBackend


def expires_leases_by_the_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    collect = PeriodicTasks._revoke_expired_leases

    class Wall:
        def __init__(self, clock: Any) -> None:
            self._clock = clock
            self._offset = clock.wall() - clock.monotonic()

        def monotonic(self) -> float:
            return float(self._clock.wall() - self._offset)

    def by_the_wall(self: PeriodicTasks) -> None:
        if not isinstance(self._clock, Wall):
            self._clock = Wall(self._clock)  # type: ignore[assignment]
        collect(self)

    monkeypatch.setattr(PeriodicTasks, "_revoke_expired_leases", by_the_wall)


def forwards_revokes_of_expired_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a replaced leader forwards revokes of leases that the new leader has renewed."""
    monkeypatch.setattr(ProposalQueue, "propose_as_leader", ProposalQueue.propose)


def renews_leases_after_a_pause_without_confirming_leadership(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Leadership, "is_active_leader", lambda self, now: True)


def repeats_proposals_after_a_leader_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: proposals are sent again to a new leader, so those already in the log are applied
    twice."""
    build = MemberParts.__init__

    def build_and_plant(self: MemberParts, *arguments: Any, **options: Any) -> None:
        build(self, *arguments, **options)
        note_leader = self.leadership.note_leader

        def note_and_repeat(new: int) -> None:
            if new and new != self.leadership.leader:
                self.proposals.new += self.proposals.forwarded.values()
                self.proposals.forwarded = {}
                self.main_loop.wake()
            note_leader(new)

        monkeypatch.setattr(self.leadership, "note_leader", note_and_repeat)

    monkeypatch.setattr(MemberParts, "__init__", build_and_plant)


def loses_the_tombstone_at_the_compact_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    removable = key_history.removable

    def without(history: KeyHistory, revision: int, bound: bytes) -> int:
        return removable(history, revision + 1, bound)

    monkeypatch.setattr(key_history, "removable", without)


def sends_progress_before_earlier_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a stream gets a progress response although some of its watchers lag."""

    def progress(self: WatchStream) -> None:
        self._respond(rpc_pb2.WatchResponse(watch_id=BROADCAST_ID))

    monkeypatch.setattr(WatchStream, "_answer_progress_request", progress)


def flushes_the_applied_index_without_its_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a flush stores the applied index but omits the latest change before it."""
    begin_flush = MemoryBackend.begin_flush

    def begin(self: MemoryBackend) -> Job | None:
        late = self._changes[-1:] if self._job is None else []
        self._changes = self._changes[: len(self._changes) - len(late)]
        job = begin_flush(self)
        self._changes = late + self._changes
        return job

    monkeypatch.setattr(MemoryBackend, "begin_flush", begin)


def ignores_leases_in_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: the lessor keeps its old leases after a snapshot, so the members' leases differ."""
    restore = SnapshotInstaller._restore

    def without_leases(self: SnapshotInstaller, snapshot: Any, done: Any) -> None:
        self._state = self._state._replace(lessor=NoLeases())  # type: ignore[arg-type]
        restore(self, snapshot, done)

    monkeypatch.setattr(SnapshotInstaller, "_restore", without_leases)


class NoLeases:
    def restore(self, items: Any) -> None:
        """Ignore the new leases."""


MUTANTS = by_name(
    Mutant(expires_leases_by_the_wall_clock, 2, "must last until", faults=("clock jump",)),
    Mutant(forwards_revokes_of_expired_leases, 10, "must last until", faults=("pause",)),
    Mutant(
        renews_leases_after_a_pause_without_confirming_leadership,
        schedule=schedules.renewal_at_a_leader_that_was_paused,
    ),
    Mutant(
        repeats_proposals_after_a_leader_change,
        1,
        "applied twice",
        faults=("crash", "pause", "transfer"),
    ),
    Mutant(
        loses_the_tombstone_at_the_compact_revision,
        schedule=schedules.watch_from_a_tombstone_at_the_compact_revision,
    ),
    Mutant(
        sends_progress_before_earlier_events, schedule=schedules.progress_asked_right_after_a_watch
    ),
    Mutant(
        flushes_the_applied_index_without_its_changes,
        1,
        "after entry",
        faults=("crash", "crash all"),
    ),
    Mutant(
        ignores_leases_in_a_snapshot,
        1,
        "after entry",
        faults=("pause", "partition", "membership"),
        changes={"settings": Settings(snapshot_entries=10, catch_up_entries=1)},
    ),
)
