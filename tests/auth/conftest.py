"""Fixtures that share one member process per test module and empty it after each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.access.clusters import FAST_HASHES
from tests.support.access.session import AuthSession
from tests.support.members.servers import ServerProcess, keydeck_server, running


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    directory: Path = tmp_path_factory.mktemp("member") / "data"
    with running(keydeck_server(directory, flags=[FAST_HASHES])) as server:
        yield server


@pytest.fixture
def session(member: ServerProcess) -> Iterator[AuthSession]:
    """A session with the users and roles of Setup A (spec/auth.md §10). Auth is not enabled yet."""
    auth_session = AuthSession(member.endpoint)
    auth_session.set_up()
    yield auth_session
    auth_session.wipe()
    auth_session.close()
