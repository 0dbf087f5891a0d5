"""The programs work if their parent has closed a standard stream or ignores SIGCHLD."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.members.servers import (
    KEYDECK_COMMAND,
    PROGRAMS,
    ServerProcess,
    keydeck_server,
    running,
)

pytestmark = pytest.mark.real_starts

CLOSED = ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"]


def with_closed(redirections: str, *command: object) -> list[str]:
    return ["sh", "-c", f'exec "$@" {redirections}', "sh", *map(str, command)]


@pytest.fixture(scope="module")
def kvctl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    with running(keydeck_server(tmp_path_factory.mktemp("member") / "data")) as member:
        yield [str(PROGRAMS / "kvctl"), f"--endpoints={member.client_url}", "--command-timeout=60s"]


@pytest.mark.parametrize("closed", CLOSED)
def test_tools_succeed_with_a_closed_stream(closed: str, kvctl: list[str], tmp_path: Path) -> None:
    snapshot = tmp_path / "snapshot.db"
    for command in (
        [*kvctl, "snapshot", "save", snapshot],
        [PROGRAMS / "kvutl", "snapshot", "restore", snapshot, f"--data-dir={tmp_path}/restored"],
        [PROGRAMS / "keydeck", "init", "--help"],
    ):
        subprocess.run(with_closed(closed, *command), check=True, capture_output=True)


def test_error_is_not_printed_to_the_output_if_standard_error_is_closed(kvctl: list[str]) -> None:
    command = with_closed("2>&-", *kvctl, "get", "k", "--rev=999")
    result = subprocess.run(command, capture_output=True)
    assert (result.returncode, result.stdout) == (1, b"")


def test_member_without_standard_streams_stops_cleanly(tmp_path: Path) -> None:
    member = ServerProcess(with_closed(CLOSED[-1], *KEYDECK_COMMAND), tmp_path / "data")
    with running(member):
        assert member.terminate() == -signal.SIGTERM


def test_lock_reports_the_exit_status_if_sigchld_is_ignored(kvctl: list[str]) -> None:
    ignoring = ["bash", "-c", 'trap "" CHLD; exec "$@"', "bash"]
    command = [*ignoring, *kvctl, "lock", "l", "--", "sh", "-c", "exit 7"]
    assert subprocess.run(command, capture_output=True).returncode == 7
