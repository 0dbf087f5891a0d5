"""Tests of `AuthorLog`, which records who wrote each revision."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest

from kvserver.storage.author_log import ENTRY_BYTES, FULL_FILES_MAX, Author, AuthorLog
from kvserver.transport.remote import Remote


class Time:
    def __init__(self) -> None:
        self.now = 1_000_000.0
        self.error = 0.0
        self.due: list[Callable[[], None]] = []

    def wall(self) -> float:
        return self.now + self.error

    def monotonic(self) -> float:
        return self.now

    def pass_(self, seconds: float) -> None:
        """Advance the time and run all pending timers."""
        self.now += seconds
        due, self.due = self.due, []
        for callback in due:
            callback()


@pytest.fixture
def time() -> Time:
    return Time()


def peer(address: str) -> Remote | None:
    return Remote(address) if address else None


def opened(
    directory: Path, time: Time, entries: int = 1000, seconds_max: float = 0.0, **limits: int
) -> AuthorLog:
    """Open an author log whose files hold up to `entries` entries each."""
    size = entries * ENTRY_BYTES * FULL_FILES_MAX
    return AuthorLog(
        str(directory),
        size,
        seconds_max,
        time,
        lambda _, call: time.due.append(call),
        {1: "Put", 2: "Txn"},
        **limits,
    )


def test_author_log_returns_who_wrote_a_revision_also_after_a_restart(
    tmp_path: Path, time: Time
) -> None:
    log = opened(tmp_path, time)
    log.record(2, peer("10.0.0.1:5"), "ann", 1, time.monotonic())
    log.record(5, peer("10.0.0.2:5"), "", 2, time.monotonic())
    time.pass_(10)
    log.record(6, peer("10.0.0.1:5"), "ann", 1, time.monotonic())
    log.flush()
    again = opened(tmp_path, time)
    again.record(7, peer("10.0.0.3:5"), "", 1, time.monotonic())
    again.flush()
    assert again.find([7, 3, 2, 6]) == [
        Author(2, 1_000_000, "10.0.0.1:5", "ann", "Put"),
        Author(6, 1_000_010, "10.0.0.1:5", "ann", "Put"),
        Author(7, 1_000_010, "10.0.0.3:5", "", "Put"),
    ]


def test_applying_a_revision_again_does_not_overwrite_its_recorded_client_address(
    tmp_path: Path, time: Time
) -> None:
    log = opened(tmp_path, time)
    log.record(2, peer("10.0.0.1:5"), "ann", 1, time.monotonic())
    log.flush()
    again = opened(tmp_path, time)
    again.record(2, peer(""), "ann", 1, time.monotonic(), is_late=True)
    again.flush()
    (author,) = again.find([2])
    assert author.address == "10.0.0.1:5"


def test_new_write_with_a_recorded_revision_discards_the_records_from_before_a_restore(
    tmp_path: Path, time: Time
) -> None:
    log = opened(tmp_path, time)
    for revision in (2, 3, 4, 3):
        log.record(revision, peer(""), "", 1, time.monotonic())
        time.pass_(10)
    assert [author.seconds for author in log.find(range(5))] == [1_000_030]


def test_write_after_a_stall_gets_its_own_time_before_the_timers_have_run(
    tmp_path: Path, time: Time
) -> None:
    log = opened(tmp_path, time)
    for revision in (2, 3):
        log.record(revision, peer(""), "", 1, time.monotonic())
        time.now += 10
    log.flush()
    assert [author.seconds for author in log.find([2, 3])] == [1_000_000, 1_000_010]


def test_author_log_deletes_its_oldest_file_when_it_reaches_the_size_limit(
    tmp_path: Path, time: Time
) -> None:
    log = opened(tmp_path, time, entries=14)  # ten, and the three addresses
    for revision in range(2, 202):
        log.record(revision, peer(f"host-{revision % 3}"), "", 1, time.monotonic())
        time.pass_(1)
    kept = [author.revision for author in log.find(range(2, 202))]
    assert kept[-1] == 201 and 50 < len(kept) <= 10 * FULL_FILES_MAX
    assert [log.find([revision])[0].address for revision in kept] == [
        f"host-{revision % 3}" for revision in kept
    ]


def test_restarts_delete_no_records_while_there_is_room(tmp_path: Path, time: Time) -> None:
    for revision in range(2, 30):
        log = opened(tmp_path, time)
        log.record(revision, peer(""), "", 1, time.monotonic())
        time.pass_(1)
    assert len(log.find(range(30))) == 28


def test_addresses_count_against_the_size_limit(tmp_path: Path, time: Time) -> None:
    log = opened(tmp_path, time, entries=50)
    for revision in range(2, 502):
        log.record(revision, peer(f"10.0.0.1:{30_000 + revision}"), "", 1, time.monotonic())
        time.pass_(1)
    assert (
        sum(path.stat().st_size for path in tmp_path.iterdir())
        < 1.1 * 50 * ENTRY_BYTES * FULL_FILES_MAX
    )


def test_late_record_has_no_time(tmp_path: Path, time: Time) -> None:
    log = opened(tmp_path, time)
    log.record(21, peer(""), "ann", 1, time.monotonic(), is_late=True)
    log.flush()
    assert log.find([21]) == [Author(21, 0, "", "ann", "Put")]


def test_records_follow_a_clock_that_is_set_back(tmp_path: Path, time: Time) -> None:
    log = opened(tmp_path, time)
    for revision, time.error in enumerate([3600, 0], start=2):
        log.record(revision, peer(""), "", 1, time.monotonic())
        time.pass_(10)
    assert [author.seconds for author in log.find([2, 3])] == [1_003_600, 1_000_010]


def test_author_log_ignores_a_damaged_end_of_its_file(tmp_path: Path, time: Time) -> None:
    log = opened(tmp_path, time)
    log.record(2, peer("a"), "", 1, time.monotonic())
    log.flush()
    (file,) = tmp_path.glob("*.log")
    with file.open("ab") as end:
        end.write(b"half")
    assert opened(tmp_path, time).find([2])[0].address == "a"


def test_author_log_is_disabled_if_no_size_is_configured(tmp_path: Path) -> None:
    assert not AuthorLog(str(tmp_path / "none")).is_enabled
    assert not (tmp_path / "none").exists()


@pytest.mark.parametrize("line", ["1", "[]", "[1, 2, 3]"])
def test_lookup_of_who_wrote_a_revision_returns_nothing_if_the_file_of_user_names_is_damaged(
    tmp_path: Path, time: Time, line: str
) -> None:
    log = opened(tmp_path, time)
    log.record(2, peer("10.0.0.1:1"), "alice", 1, time.monotonic())
    log.flush()
    (names,) = tmp_path.glob("*.json")
    names.write_text(line + "\n")
    assert log.find([2]) == []


@pytest.mark.integration
def test_author_log_keeps_little_memory_for_many_connections(tmp_path: Path, time: Time) -> None:
    log, revisions = opened(tmp_path, time, entries=120_000), range(2, 60_000)
    tracemalloc.start()
    try:
        for revision in revisions:
            log.record(revision, peer(f"10.0.0.1:{revision % 25_000}"), "", 1, time.monotonic())
            if revision % 1000 == 0:
                time.pass_(1)
            assert tracemalloc.get_traced_memory()[0] < 4_000_000
    finally:
        tracemalloc.stop()
    log.flush()
    assert len(list(tmp_path.glob("*.log"))) > 1
    assert [author.address for author in log.find(revisions)] == [
        f"10.0.0.1:{revision % 25_000}" for revision in revisions
    ]


def test_cached_authors_give_the_same_records_as_a_list_of_every_write(
    tmp_path: Path, time: Time
) -> None:
    """Connections change their user and request type, while files fill up and caches are reset."""
    rng, log = random.Random(1), opened(tmp_path, time, entries=300, cached_authors_max=8)
    remotes = {address: peer(address) for address in ("", "10.0.0.1:5", "10.0.0.2:5")}
    written, revision = [], 1
    for _ in range(600):
        revision += 1 if rng.random() < 0.95 else 2
        address, user, kind = rng.choice(list(remotes)), rng.choice("uuv"), rng.choice([1, 1, 2])
        log.record(revision, remotes[address], user, kind, time.monotonic())
        written.append(
            Author(revision, int(time.now), address, user, "Put" if kind == 1 else "Txn")
        )
        if rng.random() < 0.1:
            time.pass_(1)
    log.flush()
    assert len(list(tmp_path.glob("*.log"))) > 1
    assert log.find(range(revision + 1)) == written
