from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.machine import services
from kvserver.machine.state import Authorities, Settings
from kvserver.tls.authority import new_authority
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


@pytest.fixture
def installed(m1: LocalSystem) -> LocalSystem:
    """A machine with all files except for the member's data."""
    backup = {"BACKUP_URL": "s3://b", "AWS_SECRET_ACCESS_KEY": "hidden"}
    settings = Settings(1, 100.0, [m1.address], m1.address, backup)
    now = time.time()
    authorities = Authorities(new_authority("client", now), new_authority("peer", now))
    state = m1.machine.new_state(authorities, settings, "m1", m1.address, "init")
    services.install(m1.machine, state).run()
    m1.machine.update(is_finished=True)
    return m1
