"""Users and roles of a large cluster are read in parts, and cached until one of them changes."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from console.cluster_api import auth, directory_cache
from console.cluster_api.directory_cache import DirectoryCache, DirectoryScan
from console.domain.users.directory import EtcdRole, EtcdUser

READER: Any = SimpleNamespace(cluster=SimpleNamespace(pk=1, user_name="", changed_at=0))


class FakeAuth:
    """A fake cluster with any number of users and roles that counts its calls."""

    def __init__(self, users: int, roles: int) -> None:
        self.users: dict[str, tuple[str, ...]] = {f"u{number}": () for number in range(users)}
        self.roles = [f"r{number}" for number in range(roles)]
        self.revision: auth.Revision | None = auth.Revision(7, True)
        self.lists = 0
        self.gets = 0
        self.seconds = 0.0

    def change(self) -> None:
        if self.revision:
            self.revision = self.revision._replace(number=self.revision.number + 1)

    def user_names(self, reader: Any) -> list[str]:
        self.lists += 1
        return list(self.users)

    def get(self, get: Any, reader: Any, name: str) -> EtcdUser | EtcdRole | None:
        self.gets += 1
        if get is auth.role:
            return EtcdRole(name)
        return EtcdUser(name, self.users[name]) if name in self.users else None


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeAuth:
    fake_auth = FakeAuth(users=25, roles=5)
    monkeypatch.setattr(directory_cache, "CALLS_MAX", 10)
    monkeypatch.setattr(directory_cache, "monotonic", lambda: fake_auth.seconds)
    monkeypatch.setattr(auth, "revision", lambda reader: fake_auth.revision)
    monkeypatch.setattr(auth, "user_names", fake_auth.user_names)
    monkeypatch.setattr(auth, "role_names", lambda reader: list(fake_auth.roles))
    monkeypatch.setattr(auth, "get_or_none", fake_auth.get)
    return fake_auth


def visit(directories: DirectoryCache, reader: Any = READER) -> DirectoryScan:
    """Open a page, and continue its scan to the end."""
    scan = directories.read(reader)
    for _ in range(3):
        if scan.directory is None:
            scan = directories.read(reader, scan.id)
    assert scan.directory is not None
    return scan


def test_large_directory_is_hidden_until_its_last_part_is_fetched(fake: FakeAuth) -> None:
    directories = DirectoryCache()
    scan = directories.read(READER)
    for fetched in (0, 10, 20):
        assert (scan.fetched, scan.total, scan.directory) == (fetched, 30, None)
        scan = directories.read(READER, scan.id)
    assert scan.directory is not None
    assert (len(scan.directory.users), len(scan.directory.roles)) == (25, 5)
    assert directories.read(READER) is scan
    assert (fake.lists, fake.gets) == (1, 30)


def test_small_directory_is_read_by_the_first_request(fake: FakeAuth) -> None:
    fake.users = {"amy": ("r0",)}
    assert DirectoryCache().read(READER).directory is not None


@pytest.mark.parametrize("revision", [auth.Revision(7, True), None], ids=["3.5", "3.4"])
def test_scan_finishes_although_users_change_and_other_visits_begin(
    fake: FakeAuth, revision: auth.Revision | None
) -> None:
    fake.revision = revision
    directories = DirectoryCache()
    scan = directories.read(READER)
    for number in range(3):
        del fake.users[f"u{24 - number}"]
        fake.change()
        assert directories.read(READER) is not scan
        assert directories.read(READER, scan.id) is scan
    assert scan.directory is not None
    assert len(scan.directory.users) == 22 and not scan.is_consistent


@pytest.mark.parametrize("revision", [auth.Revision(8, True), auth.Revision(7, False), None])
def test_finished_scan_is_not_reused_after_a_change_even_by_its_id(
    fake: FakeAuth, revision: auth.Revision | None
) -> None:
    directories = DirectoryCache()
    first = visit(directories)
    fake.revision = revision
    assert directories.read(READER, first.id) is not first


def test_older_scan_is_not_reused_when_a_restore_repeats_its_revision(fake: FakeAuth) -> None:
    directories = DirectoryCache()
    first = visit(directories)
    fake.change()
    visit(directories)
    fake.revision = first.revision
    assert visit(directories) is not first


def test_scan_is_reused_for_a_minute_after_it_has_finished(fake: FakeAuth) -> None:
    directories = DirectoryCache()
    scan = directories.read(READER)
    for _ in range(3):
        fake.seconds += 100
        assert directories.read(READER, scan.id) is scan
    assert scan.directory is not None
    fake.seconds += 59
    assert directories.read(READER) is scan
    fake.seconds += 1
    assert directories.read(READER) is not scan


def test_new_visit_does_not_continue_an_abandoned_reading(fake: FakeAuth) -> None:
    directories = DirectoryCache()
    scan = directories.read(READER, directories.read(READER).id)
    assert directories.read(READER) is scan
    fake.seconds += 60
    assert directories.read(READER) is not scan


def test_each_visit_reads_again_if_the_cluster_has_no_auth_revision(fake: FakeAuth) -> None:
    fake.revision = None  # before etcd 3.5 (spec/auth.md §3)
    directories = DirectoryCache()
    assert visit(directories) is not visit(directories)


def test_scan_of_another_etcd_user_cannot_be_continued(fake: FakeAuth) -> None:
    directories = DirectoryCache()
    scan = directories.read(READER)
    other: Any = SimpleNamespace(cluster=SimpleNamespace(pk=1, user_name="eve", changed_at=0))
    assert directories.read(other, scan.id) is not scan


def test_least_recently_used_scan_is_dropped(fake: FakeAuth, monkeypatch) -> None:
    monkeypatch.setattr(directory_cache, "SCANS_MAX", 2)
    directories = DirectoryCache()
    for number in (1, 2, 1, 3, 1, 2):
        cluster = SimpleNamespace(pk=number, user_name="", changed_at=0)
        visit(directories, SimpleNamespace(cluster=cluster))
    assert fake.lists == 4


def test_cached_directory_equals_one_that_is_read_again(fake: FakeAuth) -> None:
    """Users change between visits, some of which leave before their scan has finished."""
    rng, directories = random.Random(1), DirectoryCache()
    for _ in range(200):
        directories.read(READER, directories.read(READER).id)
        if rng.random() < 0.3:
            fake.users[rng.choice(list(fake.users))] = (rng.choice(fake.roles),)
            fake.change()
        assert visit(directories).directory == visit(DirectoryCache()).directory
