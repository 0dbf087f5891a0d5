from __future__ import annotations

import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.machine.local_system import LocalSystem


@pytest.fixture
def systems(tmp_path: Path) -> Iterator[list[LocalSystem]]:
    """The empty machines m1 to m4. Their ports are fixed, so their addresses are random."""
    network = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}"
    created = [LocalSystem(tmp_path / f"m{n}", f"{network}.{n}") for n in range(1, 5)]
    yield created
    for system in created:
        system.power_off()


@pytest.fixture
def m1(systems: list[LocalSystem]) -> LocalSystem:
    return systems[0]
