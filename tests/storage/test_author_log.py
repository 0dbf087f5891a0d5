"""Tests of `AuthorLog`, which records who wrote each revision."""

from __future__ import annotations

import asyncio
import errno
import json
import random
import struct
import threading
import tracemalloc
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import pytest

from kvserver.errors import RequestError
from kvserver.observability.logs import Logger
from kvserver.storage.author_files import (
    ENTRY_BYTES,
    FILES_MAX,
    FULL_FILES_MAX,
    Author,
    AuthorFiles,
    Batch,
)
from kvserver.storage.author_log import QUEUED_LOOKUPS_MAX, QUEUED_RECORDS_MAX, AuthorLog
from kvserver.transport.remote import Remote
from tests.support.members.in_process import Lines


class Time:
    def __init__(self) -> None:
        self.now = 1_000_000.0
        self.error = 0.0

    def wall(self) -> float:
        return self.now + self.error

    def monotonic(self) -> float:
        return self.now


class Files(AuthorFiles):
    """Files on a disk that can be frozen."""

    def __init__(self, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, **options)
        self.is_thawed = threading.Event()
        self.is_thawed.set()

    def _path(self, first_revision: int, extension: str) -> str:
        assert threading.current_thread() is not threading.main_thread()
        self.is_thawed.wait()
        return super()._path(first_revision, extension)


class Member:
    """An author log that can be restarted, with its clock and its log messages."""

    def __init__(self, directory: Path) -> None:
        self.time = Time()
        self.lines = Lines()
        self._directory = directory

    def start(self, entries: int = 1000, **limits: int) -> None:
        """Open an author log whose files hold up to `entries` entries each."""
        size = entries * ENTRY_BYTES * FULL_FILES_MAX
        self.files = Files(str(self._directory), size, 0.0, **limits)
        loop = asyncio.get_running_loop()
        requests = {1: "Put", 2: "Txn"}
        self.log = AuthorLog(self.files, loop, self.time, requests, Logger((self.lines,)))

    async def restart(self, entries: int = 1000, **limits: int) -> None:
        await self.log.close()
        self.start(entries, **limits)

    def write(
        self, revision: int, address: str = "", user: str = "", is_late: bool = False
    ) -> None:
        """Record a put, and let one second pass."""
        self.log.record(revision, peer(address), user, 1, self.time.now, is_late)
        self.time.now += 1

    def fill_queue(self, first_revision: int) -> int:
        """Record as many puts as the queue holds, and return the next revision."""
        end = first_revision + QUEUED_RECORDS_MAX
        for revision in range(first_revision, end):
            self.log.record(revision, None, "filler", 1, self.time.now)
        self.time.now += 1
        return end

    def paths(self, pattern: str) -> list[Path]:
        return list(self._directory.glob(pattern))

    async def find(self, revisions: Iterable[int]) -> list[Author]:
        return await self.log.find(list(revisions))

    async def users(self, revisions: Iterable[int]) -> dict[int, str]:
        return {author.revision: author.user for author in await self.find(revisions)}


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[Member]:
    member = Member(tmp_path)
    member.start()
    yield member
    member.files.is_thawed.set()
    await member.log.close()


def peer(address: str) -> Remote | None:
    return Remote(address) if address else None


async def test_author_log_returns_who_wrote_a_revision_also_after_a_restart(member: Member) -> None:
    member.log.record(2, peer("10.0.0.1:5"), "ann", 1, member.time.now)
    member.log.record(5, peer("10.0.0.2:5"), "", 2, member.time.now)
    member.time.now += 10
    member.write(6, "10.0.0.1:5", "ann")
    await member.restart()
    member.write(7, "10.0.0.3:5")
    assert await member.find([7, 3, 2, 6]) == [
        Author(2, 1_000_000, "10.0.0.1:5", "ann", "Put"),
        Author(6, 1_000_010, "10.0.0.1:5", "ann", "Put"),
        Author(7, 1_000_011, "10.0.0.3:5", "", "Put"),
    ]


async def test_records_are_written_at_the_end_of_their_second(member: Member) -> None:
    written: asyncio.Queue[Batch] = asyncio.Queue()
    loop = asyncio.get_running_loop()
    member.files.append = lambda batch: loop.call_soon_threadsafe(written.put_nowait, batch)
    member.time.now += 0.99
    member.write(2)
    assert (await written.get()).first_revision == 2


async def test_applying_a_revision_again_does_not_overwrite_its_recorded_client_address(
    member: Member,
) -> None:
    member.write(2, "10.0.0.1:5", "ann")
    await member.restart()
    member.write(2, "", "ann", is_late=True)
    (author,) = await member.find([2])
    assert author.address == "10.0.0.1:5"


async def test_new_write_with_a_recorded_revision_discards_the_records_from_before_a_restore(
    member: Member,
) -> None:
    for revision in (2, 3, 4, 3):
        member.write(revision)
    assert [author.seconds for author in await member.find(range(5))] == [1_000_003]


async def test_author_log_deletes_its_oldest_file_when_it_reaches_the_size_limit(
    member: Member,
) -> None:
    await member.restart(entries=14)  # ten, and the three addresses
    for revision in range(2, 202):
        member.write(revision, f"host-{revision % 3}")
    kept = await member.find(range(2, 202))
    assert kept[-1].revision == 201 and 50 < len(kept) <= 10 * FULL_FILES_MAX
    assert all(author.address == f"host-{author.revision % 3}" for author in kept)


async def test_restarts_delete_no_records_while_there_is_room(member: Member) -> None:
    for revision in range(2, 30):
        await member.restart()
        member.write(revision)
    assert len(await member.find(range(30))) == 28


@pytest.mark.integration
async def test_addresses_count_against_the_size_limit(member: Member) -> None:
    await member.restart(entries=50)
    for revision in range(2, 502):
        member.write(revision, f"10.0.0.1:{30_000 + revision}")
    assert await member.find([501])
    total_bytes = sum(path.stat().st_size for path in member.paths("*"))
    assert total_bytes < 1.1 * 50 * ENTRY_BYTES * FULL_FILES_MAX


async def test_late_record_has_no_time(member: Member) -> None:
    member.write(21, "", "ann", is_late=True)
    assert await member.find([21]) == [Author(21, 0, "", "ann", "Put")]


@pytest.mark.parametrize(
    ("wall_seconds", "recorded"),
    [(-1e9, 0), (-0.5, 0), (2**31, 2**31), (2**32 - 0.5, 2**32 - 1), (2**32, 0), (2e11, 0)],
)
async def test_any_date_is_recorded_with_its_time_until_2106(
    member: Member, wall_seconds: float, recorded: int
) -> None:
    member.time.error = wall_seconds - member.time.now
    member.write(2, "a", "ann")
    member.time.error = 0
    member.write(3, "a", "ann")
    await member.restart()
    assert await member.find([2, 3]) == [
        Author(2, recorded, "a", "ann", "Put"),
        Author(3, 1_000_001, "a", "ann", "Put"),
    ]


async def test_files_with_signed_numbers_are_still_read(tmp_path: Path, member: Member) -> None:
    (tmp_path / f"{2:020}.log").write_bytes(struct.pack("qq", 2, 1_800_000_000 << 32))
    (tmp_path / f"{2:020}.json").write_text('["a", "ann", "Put"]\n')
    await member.restart()
    assert await member.find([2]) == [Author(2, 1_800_000_000, "a", "ann", "Put")]


async def test_author_log_ignores_a_damaged_end_of_its_file(member: Member) -> None:
    member.write(2, "a")
    await member.restart()
    (file,) = member.paths("*.log")
    with file.open("ab") as end:
        end.write(b"half")
    assert (await member.find([2]))[0].address == "a"


async def test_authors_of_a_file_that_lost_its_records_are_not_reused(member: Member) -> None:
    member.write(2, "a", "ann")
    await member.log.close()
    (file,) = member.paths("*.log")
    file.write_bytes(b"")
    member.start()
    member.write(2, "b", "bob")
    assert await member.users([2]) == {2: "bob"}


@pytest.mark.parametrize("line", ["1", "[]", "[1, 2, 3]"])
async def test_lookup_returns_nothing_if_the_file_of_user_names_is_damaged(
    member: Member, line: str
) -> None:
    member.write(2, "10.0.0.1:1", "alice")
    await member.restart()
    (names,) = member.paths("*.json")
    names.write_text(line + "\n")
    assert await member.find([2]) == []


@pytest.mark.parametrize(
    ("old", "new"), [(b"\n", b"*"), (b"ann", b"a\nn"), (b'ann", "Put"]\n["b", "bob', b"\0" * 23)]
)
async def test_joined_or_split_lines_never_give_a_record_another_author(
    member: Member, old: bytes, new: bytes
) -> None:
    for revision, user in enumerate(["ann", "bob", "cleo", "dan"], 2):
        member.write(revision, user[0], user)
    await member.restart()
    (names,) = member.paths("*.json")
    names.write_bytes(names.read_bytes().replace(old, new, 1))
    assert await member.find([4]) == []


async def test_name_that_looks_like_the_end_of_a_line_is_found(member: Member) -> None:
    member.write(2, "a", 'x"]\n')
    member.write(3, "b", "bob")
    assert await member.users([2, 3]) == {2: 'x"]\n', 3: "bob"}


async def test_lookup_parses_only_the_authors_that_it_returns(member: Member, monkeypatch) -> None:
    for revision in range(2, 200):
        member.write(revision, f"10.0.0.1:{revision}", "ann")
    parsed = []
    monkeypatch.setattr(
        "kvserver.storage.author_files.parse_texts",
        lambda line: parsed.append(line) or json.loads(line),
    )
    assert [author.address for author in await member.find([50])] == ["10.0.0.1:50"]
    assert len(parsed) == 1


@pytest.mark.integration
async def test_frozen_disk_leaves_a_gap_that_is_logged(member: Member) -> None:
    member.files.is_thawed.clear()
    dropped = member.fill_queue(2)
    member.write(dropped, "a", "ann")
    waiting = member.log.find([2, dropped])
    member.files.is_thawed.set()
    assert [author.revision for author in await waiting] == [2]
    member.write(dropped + 1, "b", "bob")
    assert await member.users([dropped, dropped + 1]) == {dropped + 1: "bob"}
    assert [line["revisions"] for line in member.lines.lines] == [1]


@pytest.mark.integration
async def test_restore_discards_the_old_records_although_the_queue_is_full(member: Member) -> None:
    member.write(2, "a", "before the restore")
    await member.restart()
    member.files.is_thawed.clear()
    member.fill_queue(3)
    member.write(2, "b", "bob")
    waiting = member.log.find([2, 3])
    member.files.is_thawed.set()
    assert await waiting == []


async def test_lookups_that_wait_for_a_frozen_disk_are_bounded(member: Member) -> None:
    member.files.is_thawed.clear()
    member.write(2)
    waiting = [member.log.find([2]) for _ in range(QUEUED_LOOKUPS_MAX)]
    with pytest.raises(RequestError, match="too many lookups"):
        member.log.find([2])
    await asyncio.to_thread(member.files.is_thawed.set)  # the shared threads are free
    assert all(await asyncio.gather(*waiting))
    assert await member.find([2])


async def test_close_does_not_wait_for_a_frozen_disk(member: Member) -> None:
    member.files.is_thawed.clear()
    member.write(2)
    await member.log.close()
    member.files.is_thawed.set()
    member.start()


async def test_disk_error_is_logged_and_loses_only_its_own_records(
    tmp_path: Path, member: Member
) -> None:
    member.write(2, "a", "ann")
    assert await member.find([2])
    (names,) = member.paths("*.json")
    intact = names.rename(tmp_path / "intact")
    names.symlink_to(tmp_path)
    member.write(3, "b", "bob")
    assert await member.find([3]) == []
    intact.replace(names)
    member.write(4, "c", "cy")
    member.write(5, "b", "bob")
    assert await member.users(range(6)) == {2: "ann", 4: "cy", 5: "bob"}
    assert [line["revisions"] for line in member.lines.lines] == [1]


async def test_directory_that_cannot_be_created_is_only_logged(tmp_path: Path) -> None:
    (tmp_path / "authors").touch()
    member = Member(tmp_path / "authors")
    member.start()
    member.write(2)
    assert await member.find([2]) == []
    await member.log.close()
    assert "File exists" in member.lines.lines[0]["error"]


@pytest.mark.integration
async def test_author_log_keeps_little_memory_for_many_connections(member: Member) -> None:
    await member.restart(entries=120_000)
    revisions = range(2, 60_000)
    tracemalloc.start()
    try:
        for revision in revisions:
            member.log.record(revision, peer(f"10.0.0.1:{revision % 25_000}"), "", 1, 0.0)
            if revision % 1000 == 0:
                await member.find([])  # waits for the write
            assert tracemalloc.get_traced_memory()[0] < 4_000_000
    finally:
        tracemalloc.stop()
    assert [author.address for author in await member.find(revisions)] == [
        f"10.0.0.1:{revision % 25_000}" for revision in revisions
    ]
    assert len(member.paths("*.log")) > 1


async def test_cached_authors_give_the_same_records_as_a_list_of_every_write(
    member: Member,
) -> None:
    """Connections change their user and request type, while files fill up and caches are reset."""
    await member.restart(entries=300, cached_authors_max=8)
    rng = random.Random(1)
    time = member.time
    remotes = {address: peer(address) for address in ("", "10.0.0.1:5", "10.0.0.2:5")}
    written, revision = [], 1
    for _ in range(600):
        revision += 1 if rng.random() < 0.95 else 2
        address, user, kind = rng.choice(list(remotes)), rng.choice("uuv"), rng.choice([1, 1, 2])
        member.log.record(revision, remotes[address], user, kind, time.now)
        written.append(
            Author(revision, int(time.now), address, user, "Put" if kind == 1 else "Txn")
        )
        if rng.random() < 0.1:
            time.now += 1
    assert await member.find(range(revision + 1)) == written
    assert len(member.paths("*.log")) > 1


async def test_certificate_is_the_author_only_without_a_user(member: Member) -> None:
    remote = Remote("10.0.0.1:5", is_tls=True, common_name="apiserver")
    for revision, user in enumerate(["", "", "ann", ""], start=2):
        member.log.record(revision, remote, user, 1, member.time.now)
    users = await member.users(range(6))
    assert list(users.values()) == ["cert:apiserver", "cert:apiserver", "ann", "cert:apiserver"]


@pytest.mark.integration
async def test_full_disk_loses_no_earlier_records(member: Member) -> None:
    member.write(2, "a", "ann")
    assert await member.find([2])
    write = member.files._write

    def write_half(extension: str, data: bytes, *mode: str) -> None:
        write(extension, data[: len(data) // 2], *mode)
        if data:
            raise OSError(errno.ENOSPC, "No space left on device")

    member.files._write = write_half
    for revision in range(3, 2 * FILES_MAX):
        member.write(revision, "b", "bob")
    assert await member.users(range(2 * FILES_MAX)) == {2: "ann"}
