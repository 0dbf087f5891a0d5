"""A member's record of each user's last use, with a fake clock and a real file."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvserver import errors
from kvserver.admin.last_use import LastUse
from kvserver.limits import UNSAVED_USE_SECONDS_MAX
from kvserver.rpc.last_use import LastUseRecorder
from kvserver.storage.datadir import LOCK_NAME, DataDir, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.last_use_file import (
    LAST_USE_NAME,
    UseRecord,
    read_use_record,
    write_use_record,
)
from kvserver.storage.member_record import write_checked
from tests.auth.fakes import AuthSetup, FakeClock, call_of, make_access

FS = RealFileSystem(syncs=False)
START = 1000
RECORD = UseRecord(since=5, removed_members=1, times={"ann": 7})


class Member:
    """A recorder whose timer the test runs. Creating another `Member` is a restart."""

    def __init__(self, directory: Path, now: int = START, removed: int = 0) -> None:
        self.clock = FakeClock()
        self.clock.seconds = now
        setup = AuthSetup()
        self.store = setup.store
        self.access = make_access(setup=setup)
        self.removed = list(range(removed))
        self.writes = 0
        loop = SimpleNamespace(call_later=lambda seconds, callback: None)
        self.recorder = LastUseRecorder(
            SimpleNamespace(loop=loop, clock=SimpleNamespace(wall=self.clock)),
            self.access,
            SimpleNamespace(removed=lambda: self.removed),
            read_use_record(FS, str(directory)),
            self,
            partial(write_use_record, FS, str(directory)),
        )
        self.recorder.start()

    def submit(self, job, done) -> None:
        self.writes += 1
        job()
        done(0.0)

    def tick(self, now: int, *users: str) -> UseRecord:
        """Let `users` call with their certificates, and run the timer."""
        self.clock.seconds = now
        for user in users:
            self.access.identity(call_of(user))
        self.recorder.start()
        return self.recorder.current()


def test_only_proven_and_existing_users_are_recorded(tmp_path: Path) -> None:
    member = Member(tmp_path)
    with pytest.raises(errors.InvalidAuthToken):
        member.access.identity(call_of("root", token="invalid.1"))
    assert member.tick(1005, "u", "stranger") == UseRecord(START, 0, {"u": 1005})
    assert member.tick(1010).times == {"u": 1005}


def test_first_use_survives_a_crash(tmp_path: Path) -> None:
    Member(tmp_path).tick(1005, "u")
    assert Member(tmp_path, now=2000).tick(2005) == UseRecord(START, 0, {"u": 1005})


def test_busy_user_is_saved_rarely_and_at_the_stop(tmp_path: Path) -> None:
    member = Member(tmp_path)
    member.tick(START, "u")
    member.writes = 0
    end = START + UNSAVED_USE_SECONDS_MAX + 100
    for now in range(START, end + 1, 5):
        member.tick(now, "u")
    assert member.writes == 1
    assert read_use_record(FS, str(tmp_path)).times == {"u": START + UNSAVED_USE_SECONDS_MAX}
    member.recorder.stop()
    assert read_use_record(FS, str(tmp_path)).times == {"u": end}


@pytest.mark.parametrize("delay", [10, UNSAVED_USE_SECONDS_MAX - 1, UNSAVED_USE_SECONDS_MAX])
def test_use_before_a_crash_is_not_denied(tmp_path: Path, delay: int) -> None:
    """The record begins again between two uses, and the crash may lose the second one."""
    member = Member(tmp_path)
    member.tick(START, "u")
    member.removed.append(7)
    member.tick(START + 5)
    member.tick(START + delay, "u")
    record = Member(tmp_path, now=5000, removed=1).tick(5005)
    assert "not seen" not in LastUse(record.times["u"], record.since).describe(str)


def test_user_that_is_created_again_has_no_use(tmp_path: Path) -> None:
    member = Member(tmp_path)
    member.tick(1005, "u")
    member.store.delete_user("u")
    member.store.add_user("u", b"", False)
    assert member.tick(1010).times == {}


def test_record_begins_again_when_authentication_is_enabled_again(tmp_path: Path) -> None:
    member = Member(tmp_path)
    member.clock.seconds = 1003
    member.store.disable()
    assert read_use_record(FS, str(tmp_path)).since == 0
    member.store.enable()
    assert member.tick(1005).since == 1003


def test_record_begins_again_once_for_each_removed_member(tmp_path: Path) -> None:
    member = Member(tmp_path)
    member.removed.append(7)
    assert member.tick(1005).since == 1005
    replaying = Member(tmp_path, now=2000, removed=0)
    replaying.removed.append(7)
    assert replaying.tick(2005).since == 1005
    assert Member(tmp_path, now=3000, removed=2).tick(3005).since == 3000


def test_file_of_version_1_is_read(tmp_path: Path) -> None:
    content = b'{"version": 1, "since": 5, "removed_members": 1, "times": {"ann": 7}}'
    write_checked(FS, str(tmp_path / LAST_USE_NAME), content)
    assert read_use_record(FS, str(tmp_path)) == RECORD


def test_damaged_or_newer_file_is_an_empty_record(tmp_path: Path) -> None:
    path = tmp_path / LAST_USE_NAME
    write_use_record(FS, str(tmp_path), RECORD)
    path.write_bytes(path.read_bytes().replace(b"ann", b"bob"))
    assert read_use_record(FS, str(tmp_path)) == UseRecord()
    write_checked(FS, str(path), b'{"version": 2, "since": 5, "other": 1}')
    assert read_use_record(FS, str(tmp_path)) == UseRecord()


def test_failed_write_leaves_no_outdated_file(tmp_path: Path) -> None:
    write_use_record(FS, str(tmp_path), RECORD)
    (tmp_path / f"{LAST_USE_NAME}.tmp").mkdir()
    with pytest.raises(OSError, match=LAST_USE_NAME):
        write_use_record(FS, str(tmp_path), RECORD._replace(times={"ann": 7, "bob": 8}))
    assert read_use_record(FS, str(tmp_path)) == UseRecord()


def test_record_is_deleted_if_an_earlier_release_has_used_the_directory(tmp_path: Path) -> None:
    layout = DataDir.at(str(tmp_path))
    prepare(FS, layout).release()
    write_use_record(FS, layout.member, RECORD)
    prepare(FS, layout).release()
    assert read_use_record(FS, layout.member) == RECORD
    Path(layout.member, LOCK_NAME).write_text("4711\n")  # as 0.2.0 writes it
    prepare(FS, layout).release()
    assert read_use_record(FS, layout.member) == UseRecord()
