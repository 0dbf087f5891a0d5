"""A restore never has a password that the cluster didn't have at that moment, and a backup that
lacks the current users is reported."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest

from kvserver.backup import format, open_target, read_catalog, snapshot_file, time_text
from kvserver.backup.format import Point, UsersFile, UsersState
from kvserver.backup.users import AuthVersion, Users, users_in
from kvserver.proto.auth_pb2 import Permission, Role, User
from kvserver.storage.bbolt.digest import open_snapshot_file
from tests.backup.helpers import write_series, write_users_files

T = 1_800_000_000


def state(users: str, roles: str) -> Users:
    """Each word is a user and its roles, or a role and its keys, with one letter for each."""
    user_words, role_words = ([[*map(str.encode, w)] for w in t.split()] for t in (users, roles))
    return Users.of(
        AuthVersion(2, False),
        [User(name=name, roles=granted) for name, *granted in user_words],
        [Role(name=n, keyPermission=[Permission(key=k) for k in keys]) for n, *keys in role_words],
    )


def test_common_access_has_nothing_that_was_granted_or_revoked() -> None:
    common = state("art br d", "r13 t1 u1").common_with(state("ars bt c", "r12 s1 t"))
    assert common == state("ar b", "r1 t")


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(3))
def test_restored_password_is_that_of_its_moment_or_none(seed: int, tmp_path: Path) -> None:
    """A password changes every second, samples and snapshots miss changes, and the cluster is
    restored so that a version repeats."""
    rng, target = random.Random(seed), open_target(str(tmp_path))
    name = write_series(target, T, range(2, 3), snapshots=[2])
    passwords, truth, files = dict.fromkeys([b"a", b"b", b"c"], b"first"), [], []
    count, revision, since = 0, 2, Point(0, 0)
    for second in range(30):
        is_restored = rng.random() < 0.2
        count, revision = count + is_restored, revision + (not is_restored)
        passwords = passwords | {rng.choice(list(passwords)): b"%d" % second}
        truth.append(passwords)
        now = UsersState(name, count, AuthVersion(revision, False))
        users = Users.of(now.version, [User(name=n, password=p) for n, p in passwords.items()], [])
        if second in (0, 29) or rng.random() < 0.7:
            files.append((UsersFile(len(files), now, since, Point.at(2, T + second)), users))
            since = Point.at(2, T + second + 0.6)
        if second < 28 and rng.random() < 0.5:
            files.append((UsersFile(len(files), now, is_copy=True), users))
    for file, users in files:
        format.write_users(target, file, users)
    [series] = read_catalog(target).series.values()
    head = replace(series.head, time=T + 30, users_files=len(files))
    format.write_head(target, series.origin, head)
    kept = []
    for second, passwords in enumerate(truth):
        moment = read_catalog(target).find(time=T + second + 0.5)
        with snapshot_file(moment) as (path, restored), open_snapshot_file(path) as opened:
            found = {n: u.password for n, u in users_in(opened.image).users.items() if u.password}
        assert found.items() <= passwords.items()
        assert found == passwords or restored.notes
        kept.append(len(found))
    assert 3 in kept and kept[-1] == 0


@pytest.mark.parametrize("is_turned_on", [False, True])
def test_authentication_is_on_if_it_may_have_been_on(is_turned_on: bool, tmp_path: Path) -> None:
    """The backup knows only that the setting has changed between the seconds 10 and 20."""
    target = open_target(str(tmp_path))
    name = write_series(target, T, range(2, 3), snapshots=[2])
    samples = [
        (AuthVersion(3, not is_turned_on), Point(0, 0), Point.at(2, T)),
        (AuthVersion(4, is_turned_on), Point.at(2, T + 10), Point.at(2, T + 20)),
    ]
    for number, (version, since, until) in enumerate(samples):
        now = UsersState(name, 0, version)
        users = Users.of(version, [User(name=b"root", roles=[b"root"])], [])
        format.write_users(target, UsersFile(2 * number, now, since, until), users)
        format.write_users(target, UsersFile(2 * number + 1, now, is_copy=True), users)
    [series] = read_catalog(target).series.values()
    format.write_head(target, series.origin, replace(series.head, time=T + 30, users_files=4))

    for second, is_enabled in (5, not is_turned_on), (15, True), (25, is_turned_on):
        moment = read_catalog(target).find(time=T + second)
        with snapshot_file(moment) as (path, _), open_snapshot_file(path) as opened:
            assert users_in(opened.image).version.is_enabled == is_enabled, second


@pytest.mark.parametrize(
    ("series", "reported_change"),
    [
        ([""], None),
        (["2@10 2"], None),
        (["2@10 2 3@401"], None),
        (["2@10 2 3@399"], 399),
        (["2@10 2 3@300 4@990"], 300),
        (["2@10 2 3@300 4@990 4"], None),
        (["2@10 2 3@300 4@390 5@990 3"], 390),
        (["2@10 2 3@300 4@500 5@990 3"], None),
        (["2@10 2 3@300", "3@700", "3@990"], 300),
        (["2@10 2 3@300", "3@700 3", "3@990"], None),
    ],
)
def test_oldest_change_of_users_without_a_later_copy_is_reported_after_ten_minutes(
    series: list[str], reported_change: int | None, tmp_path: Path
) -> None:
    target = open_target(str(tmp_path))
    name = write_series(target, 10, range(2, 3), snapshots=[2])
    write_users_files(target, name, series[0])
    for events in series[1:]:  # the backup was restarted
        name = write_series(target, 20, range(2, 3), snapshots=[], continues=True)
        write_users_files(target, name, events)
    problem = read_catalog(target).newest().users_problem(now=1000)
    if reported_change is None:
        assert not problem
    else:
        assert time_text(reported_change) in problem
