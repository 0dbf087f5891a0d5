"""Users and roles of a large cluster are read in parts, and cached until one of them changes."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from console.cluster_api import auth
from console.cluster_api import directory_cache as directory
from console.cluster_api.directory_cache import DirectoryCache
from console.domain.users.directory import EtcdRole, EtcdUser

READER: Any = SimpleNamespace(cluster=SimpleNamespace(pk=1, user_name="", changed_at=0))


class FakeAuth:
    """A fake cluster with any number of users and roles that counts its calls."""

    def __init__(self, users: int, roles: int) -> None:
        self.users = [f"u{number}" for number in range(users)]
        self.roles = [f"r{number}" for number in range(roles)]
        self.revision: tuple[int | None, int] = (7, 0)
        self.requested: list[str] = []

    def get(self, get: Any, reader: Any, name: str) -> EtcdUser | EtcdRole | None:
        self.requested.append(name)
        if name == "u1":
            return None  # deleted since it was listed
        return EtcdUser(name) if get is auth.user else EtcdRole(name)


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeAuth:
    fake_auth = FakeAuth(users=25, roles=5)
    monkeypatch.setattr(auth, "revision", lambda reader: fake_auth.revision)
    monkeypatch.setattr(auth, "user_names", lambda reader: fake_auth.users)
    monkeypatch.setattr(auth, "role_names", lambda reader: fake_auth.roles)
    monkeypatch.setattr(auth, "get_or_none", fake_auth.get)
    return fake_auth


def test_next_request_continues_reading_an_incomplete_user_list(fake: FakeAuth) -> None:
    directories = DirectoryCache()
    first = directories.read(READER, calls_max=10)
    assert (len(first.roles), len(first.users)) == (5, 4)  # u1 is gone
    assert (first.users_left_out, first.users_total) == (20, 24)
    assert not first.is_complete
    second = directories.read(READER, calls_max=10)
    assert second.users_left_out == 10
    complete = directories.read(READER, calls_max=10)
    assert complete.is_complete and len(complete.users) == 24
    assert len(fake.requested) == 30  # each of them once
    directories.read(READER, calls_max=10)
    assert len(fake.requested) == 30


@pytest.mark.parametrize("revision", [(8, 0), (7, 1)])
def test_change_of_a_user_invalidates_the_cached_user_list(fake: FakeAuth, revision) -> None:
    directories = DirectoryCache()
    directories.read(READER, calls_max=100)
    fake.revision = revision
    directories.read(READER, calls_max=100)
    assert len(fake.requested) == 60


def test_cache_keeps_fetching_missing_users_when_the_cluster_has_no_auth_revision(
    fake: FakeAuth,
) -> None:
    # Before 3.5 there is no auth revision (spec/auth.md §3).
    fake.revision = (None, 0)
    directories = DirectoryCache()
    directories.read(READER, calls_max=20)
    assert directories.read(READER, calls_max=20).is_complete
    assert len(fake.requested) == 30
    directories.read(READER, calls_max=100)
    assert len(fake.requested) == 60


def test_cache_refetches_a_partly_loaded_user_list_after_it_expires(
    fake: FakeAuth, monkeypatch
) -> None:
    fake.revision = (None, 0)
    directories = DirectoryCache()
    directories.read(READER, calls_max=20)
    monkeypatch.setattr(directory, "KEPT_SECONDS", -1.0)
    directories.read(READER, calls_max=20)
    assert fake.requested[20:25] == fake.roles  # from the beginning


def test_user_caches_are_per_connection_and_limited_in_number(fake: FakeAuth, monkeypatch) -> None:
    monkeypatch.setattr(directory, "DIRECTORIES_MAX", 2)
    directories = DirectoryCache()
    for number in (1, 2, 3, 1):
        cluster = SimpleNamespace(pk=number, user_name="", changed_at=0)
        reader: Any = SimpleNamespace(cluster=cluster)
        directories.read(reader, calls_max=100)
    assert len(fake.requested) == 120


def test_cached_directory_equals_one_that_is_read_again(fake: FakeAuth, monkeypatch) -> None:
    """Users change between partial reads, and every change advances a part of the revision."""
    rng, directories = random.Random(1), DirectoryCache()
    roles_of = dict.fromkeys(fake.users, ())

    def get(get: Any, reader: Any, name: str) -> EtcdUser | EtcdRole:
        return EtcdUser(name, roles_of[name]) if get is auth.user else EtcdRole(name)

    monkeypatch.setattr(auth, "get_or_none", get)
    for number in range(200):
        if rng.random() < 0.3:
            roles_of[rng.choice(fake.users)] = (rng.choice(fake.roles),)
            fake.revision = rng.choice([(8 + number, 0), (fake.revision[0], 1 + number)])
        cached = directories.read(READER, calls_max=rng.randint(1, 20))
        fresh = DirectoryCache().read(READER)
        assert set(cached.users) <= set(fresh.users)
        assert cached.users_total == fresh.users_total
        assert cached == fresh or not cached.is_complete
