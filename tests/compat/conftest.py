"""Fixtures: real etcds, and the member that is compared with them.

That is Keydeck, or the etcd binary named by `KEYDECK_COMPAT_SUBJECT`, to test the comparison
itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.compat.etcdctl import KVCTL, Ctl, Kvctl, Twins
from tests.compat.members import StartMember, quick_directory
from tests.support.members.servers import ServerProcess, etcd_server, make_subject
from tests.support.programs.etcd_binaries import EtcdRelease, etcd_release, releases


@pytest.fixture
def release(request: pytest.FixtureRequest) -> EtcdRelease:
    """The reference etcd release, or the release that a test names with an indirect parameter."""
    return etcd_release(getattr(request, "param", "3.7"))


@pytest.fixture
def start_etcd(tmp_path: Path) -> Iterator[StartMember]:
    """Starts new etcd members; all of them stop when the test ends."""
    with quick_directory(tmp_path) as base:
        yield from starter(base, "etcd", etcd_server)


@pytest.fixture
def start_subject(tmp_path: Path) -> Iterator[StartMember]:
    """Starts new members of the compared server."""
    with quick_directory(tmp_path) as base:
        yield from starter(base, "subject", make_subject)


def starter(tmp_path: Path, name: str, make: Callable[..., ServerProcess]) -> Iterator[StartMember]:
    started: list[ServerProcess] = []

    def start(*place: object, **options: object) -> ServerProcess:
        directory = tmp_path / f"{name}-{len(started)}" / "data"
        server = make(*place, directory, **options)
        started.append(server)
        server.start()
        return server

    yield start
    for server in started:
        if server.running():
            server.terminate()


LINES = releases("3.4", "3.7")


def start_twins(line: str, base: Path) -> Iterator[Twins]:
    """Start two members with a client each: etcd and Keydeck, both with etcdctl of version `line`.
    If `line` is `kvctl`, start two etcds, one with etcdctl and one with kvctl."""
    if line == KVCTL:
        release = etcd_release()
        with quick_directory(base) as place:
            servers = starter(place, "etcd", etcd_server)
            start = next(servers)
            yield Twins(Ctl(release.etcdctl, start(release)), Kvctl(start(release)))
            next(servers, None)
        return
    client, server = etcd_release(line), etcd_release()
    with quick_directory(base) as place:
        references = starter(place, "etcd", etcd_server)
        subjects = starter(place, "subject", make_subject)
        reference, subject = next(references)(server), next(subjects)()
        yield Twins(Ctl(client.etcdctl, reference), Ctl(client.etcdctl, subject))
        for members in (references, subjects):
            next(members, None)


@pytest.fixture(scope="module", params=(*LINES, KVCTL))
def twins(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Twins]:
    """Two members that a module's tests share. Each test must leave both at the same revision."""
    yield from start_twins(request.param, tmp_path_factory.mktemp("etcdctl"))


@pytest.fixture(params=(*LINES, KVCTL))
def fresh(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Twins]:
    """Two new members, for tests that compare hashes or whose revisions depend on timing."""
    yield from start_twins(request.param, tmp_path)
