"""Forked members behave like those that were started as programs."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from kvserver.testing.watchdog import watchdog
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, STOPPED, ServerProcess, keydeck_server, running

pytestmark = pytest.mark.integration


def is_forked(member: ServerProcess) -> bool:
    return b"fork_server.py" in Path(f"/proc/{member.pid}/cmdline").read_bytes()


def start_of_stack(member: ServerProcess) -> str:
    """The kernel chooses this address for each new program, and a fork inherits it, like the hash
    seed."""
    return Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split()[25]


def test_running_members_come_from_different_programs_also_after_a_restart(tmp_path: Path) -> None:
    with running_cluster(KEYDECK, tmp_path, size=3) as members:
        assert members[0].kill() == -signal.SIGKILL
        members[0].start()
        assert all(map(is_forked, members))
        assert len(set(map(start_of_stack, members))) == 3
        assert members[1].terminate() == STOPPED


def test_forked_member_reads_its_variables_and_ends_with_the_watchdog(tmp_path: Path) -> None:
    member = keydeck_server(
        tmp_path / "data", environment={"ETCD_QUOTA_BACKEND_BYTES": "123456789"}
    )
    with running(member), member.client() as client:
        assert is_forked(member) and client.status().dbSizeQuota == 123456789
        assert os.getpgid(member.pid) == watchdog().process_group


def test_member_with_a_variable_for_python_is_not_forked(tmp_path: Path) -> None:
    with running(keydeck_server(tmp_path / "data", environment={"PYTHONHASHSEED": "1"})) as member:
        assert not is_forked(member)


@pytest.mark.real_starts
def test_marker_prevents_forking(tmp_path: Path) -> None:
    with running(keydeck_server(tmp_path / "data")) as member:
        assert not is_forked(member)
