"""Fixtures: one Keydeck member as a process, with failpoints; it is always ended by its pid."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.testing.ports import free_port
from tests.e2e.ledger import MakeMember
from tests.support.members.servers import ServerProcess, make_subject


@pytest.fixture
def make_member(tmp_path: Path) -> Iterator[MakeMember]:
    """A function that creates members without starting them. They are killed when the test ends."""
    members: list[ServerProcess] = []

    def make(*flags: str, environment: dict[str, str] | None = None) -> ServerProcess:
        data_dir = tmp_path / f"member-{len(members)}" / "data"
        member = make_subject(data_dir, flags=flags, environment=environment or {})
        members.append(member)
        return member

    yield make
    for member in members:
        if member.running():
            member.kill()


@pytest.fixture
def member(make_member: MakeMember) -> ServerProcess:
    """A running member."""
    started = make_member()
    started.start()
    return started


@pytest.fixture
def failpoint_port() -> int:
    return free_port()
