"""Tests of `AuthorLog`, which records who wrote each revision."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest

from kvserver.storage.author_log import ENTRY_BYTES, FILES, Author, AuthorLog
from kvserver.transport.remote import Remote


class Time:
    def __init__(self) -> None:
        self.now = 1_000_000.0
        self.booted = 0.0
        self.error = 0.0
        self.due: list[Callable[[], None]] = []

    def wall(self) -> float:
        return self.now + self.error

    def monotonic(self) -> float:
        return self.now - self.booted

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


def opened(directory: Path, time: Time, entries: int = 1000, seconds_max: float = 0.0) -> AuthorLog:
    """Open an author log whose files hold up to `entries` entries each."""
    size = entries * ENTRY_BYTES * FILES
    return AuthorLog(
        str(directory),
        size,
        seconds_max,
        time,
        lambda _, call: time.due.append(call),
        {1: "Put", 2: "Txn"},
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
    assert log.revision_at(1_000_005) == (2, 2)


def test_author_log_deletes_its_oldest_file_when_it_reaches_the_size_limit(
    tmp_path: Path, time: Time
) -> None:
    log = opened(tmp_path, time, entries=14)  # ten, and the three addresses
    for revision in range(2, 202):
        log.record(revision, peer(f"host-{revision % 3}"), "", 1, time.monotonic())
        time.pass_(1)
    kept = [author.revision for author in log.find(range(2, 202))]
    assert kept[-1] == 201 and 50 < len(kept) <= 10 * FILES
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
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 1.1 * 50 * ENTRY_BYTES * FILES


def test_lookup_by_time_returns_the_revision_at_that_time(tmp_path: Path, time: Time) -> None:
    log = opened(tmp_path, time, entries=2)
    for revision in range(10, 16):
        time.pass_(60)
        log.record(revision, peer(""), "", 1, time.monotonic())
    log.flush()
    assert log.revision_at(1_000_000) == (0, 9)
    assert log.revision_at(1_000_060) == (10, 10)
    assert log.revision_at(1_000_000 + 2 * 60 + 59) == (11, 11)
    assert log.revision_at(1_000_000 + 3 * 60 + 59) == (12, 12)
    assert log.revision_at(2_000_000) == (15, 0)
    assert log.revision_at(2**63 - 1) == (15, 0)


def test_lookup_by_time_returns_a_range_of_revisions_if_write_times_are_missing(
    tmp_path: Path, time: Time
) -> None:
    log = opened(tmp_path, time, entries=2)
    for revision, is_late in ((10, False), (20, False), (21, True), (22, False)):
        log.record(revision, peer(""), "ann", 1, time.monotonic(), is_late)
        time.pass_(60)
    assert log.revision_at(1_000_030) == (10, 19)
    assert log.revision_at(1_000_090) == (20, 21)
    assert log.revision_at(1_000_150) == (21, 21)
    assert log.find([21]) == [Author(21, 0, "", "ann", "Put")]


@pytest.mark.parametrize("seed", range(40))
def test_lookup_by_time_is_never_wrong_after_steps_of_the_clock_and_restarts(
    tmp_path: Path, time: Time, seed: int
) -> None:
    rng, log = random.Random(seed), opened(tmp_path, time)
    written = {1: 0.0}
    for _ in range(30):
        time.pass_(rng.choice([1, 3, 20, 4000]))
        step = rng.choice(["write", "write", "set the clock", "restart", "reboot"])
        if step == "write":
            written[len(written) + 1] = time.now
            log.record(len(written), peer(""), "", 1, time.monotonic())
        elif step == "set the clock":
            time.error = rng.choice([0, 0, -3600, -8, 8, 3600])
        else:
            time.booted = time.now if step == "reboot" else time.booted
            log = opened(tmp_path, time)
    time.pass_(1)
    time.error = 0
    for seconds in [int(at) + offset for at in list(written.values())[1:] for offset in (-1, 0, 9)]:
        lowest, highest = log.revision_at(seconds)
        revision = max(revision for revision, at in written.items() if at <= seconds)
        assert lowest <= revision <= (highest or len(written))


def test_lookup_by_time_is_exact_before_and_after_a_period_with_a_wrong_clock(
    tmp_path: Path, time: Time
) -> None:
    log = opened(tmp_path, time)
    for revision, time.error in enumerate([0, 0, -3600, 0, 0], start=2):
        log.record(revision, peer(""), "", 1, time.monotonic())
        time.pass_(10)
    found = [log.revision_at(1_000_005 + seconds) for seconds in (0, 10, 20, 30)]
    assert found == [(2, 2), (3, 4), (3, 4), (5, 5)]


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
    tmp_path: Path, time: Time, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Connections change their user and request type, while files fill up and caches are reset."""
    monkeypatch.setattr("kvserver.storage.author_log.CACHED_AUTHORS_MAX", 8)
    rng, log = random.Random(1), opened(tmp_path, time, entries=300)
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
