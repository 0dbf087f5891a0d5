"""Bugs in the transfer of whole databases."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.errors import KeydeckError
from kvserver.rafthttp.peer import RaftHandler
from kvserver.rafthttp.received_files import ReceivedBackend
from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver, _Flushes
from kvserver.rafthttp.snapshot_sender import SnapshotSender
from kvserver.rafthttp.transfer import BodyReader
from tests.sim import schedules
from tests.sim.mutants.mutant import Mutant, by_name
from tests.support.sim.faults import DATABASE
from tests.support.sim.machine import Settings
from tests.support.sim.network import SimNetwork

MANY = {"settings": Settings(snapshot_entries=10, catch_up_entries=1)}
"""Settings that cause many database transfers."""


def reports_a_snapshot_before_its_database_has_arrived(monkeypatch: pytest.MonkeyPatch) -> None:
    async def take_nothing(self: SnapshotReceiver, *arguments: Any) -> None:
        """Accept the message without the database."""

    monkeypatch.setattr(SnapshotReceiver, "_store", take_nothing)


def reports_a_snapshot_before_its_file_name_is_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def unsynced(self: ReceivedBackend) -> None:
        self._close()
        self._fs.rename(self._temporary, self._final)

    monkeypatch.setattr(ReceivedBackend, "rename", unsynced)


def reports_a_snapshot_before_its_last_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_Flushes, "start", lambda self: None)


def reports_a_failed_transfer_as_a_success(monkeypatch: pytest.MonkeyPatch) -> None:
    send = SnapshotSender._send

    async def report_success(self: SnapshotSender, *arguments: Any) -> None:
        try:
            await send(self, *arguments)
        except (KeydeckError, OSError):
            return

    monkeypatch.setattr(SnapshotSender, "_send", report_success)


def reports_a_transfer_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    run = SnapshotSender._run

    async def again(self: SnapshotSender, peer: Any, message: Any) -> None:
        await run(self, peer, message)
        self._raft.report_snapshot(peer.id, False)

    monkeypatch.setattr(SnapshotSender, "_run", again)


def never_reports_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    run = SnapshotSender._run

    class OnlySuccesses:
        def __init__(self, raft: RaftHandler) -> None:
            self._raft = raft
            self.report_unreachable = raft.report_unreachable

        def report_snapshot(self, member: int, is_success: bool) -> None:
            if is_success:
                self._raft.report_snapshot(member, is_success)

    async def run_and_hide(self: SnapshotSender, peer: Any, message: Any) -> None:
        if not isinstance(self._raft, OnlySuccesses):
            self._raft = OnlySuccesses(self._raft)  # type: ignore[assignment]
        await run(self, peer, message)

    monkeypatch.setattr(SnapshotSender, "_run", run_and_hide)


def accepts_the_database_of_a_removed_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimNetwork, "check_sender", lambda self, number: None)


def waits_forever_for_a_sender_without_power(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: the receiver has no read timeout. It accepts one database at a time, so it stays
    blocked."""

    async def read_without_timeout(self: BodyReader) -> bytes:
        return await anext(self._chunks, b"")

    monkeypatch.setattr(BodyReader, "_next_chunk", read_without_timeout)


def closes_a_file_that_the_flush_thread_uses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: the receiver cleans up after a dead sender while a flush is still running."""
    monkeypatch.setattr(_Flushes, "when_idle", lambda self, callback: callback())


def _at_databases(plant: Any, seed: int, words: str) -> Mutant:
    return Mutant(plant, seed, words, faults=(DATABASE,), changes=MANY)


MUTANTS = by_name(
    _at_databases(reports_a_snapshot_before_its_database_has_arrived, 1, "its disk has None"),
    _at_databases(reports_a_snapshot_before_its_file_name_is_on_disk, 1, "its disk has None"),
    _at_databases(reports_a_snapshot_before_its_last_flush, 1, "its disk has (0, 0)"),
    _at_databases(reports_a_failed_transfer_as_a_success, 1, "has not taken"),
    _at_databases(reports_a_transfer_twice, 1, "that is not sent"),
    _at_databases(never_reports_a_failure, 1, "has been sending a database"),
    Mutant(
        accepts_the_database_of_a_removed_member, schedule=schedules.database_of_a_removed_member
    ),
    Mutant(
        closes_a_file_that_the_flush_thread_uses,
        schedule=schedules.database_of_a_sender_that_dies_during_a_flush,
    ),
    Mutant(
        waits_forever_for_a_sender_without_power,
        schedule=schedules.database_of_a_sender_without_power,
    ),
)
