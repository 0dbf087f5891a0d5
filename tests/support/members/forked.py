"""Starts members by forking a process that has already imported `kvserver`. A pytest plugin.

Imports take four fifths of a member's start. A forked member is a child of the test process, like
any other, but it shows no fault of the entry point or of the imports. So these get real starts:
the tests with the marker `real_starts`, the system tier, and members with unusual variables.

Forks of one process have the same hashes of strings, which would hide replicas that diverge. So a
fork server has only one running member, and there are as many servers as members.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest

from kvserver.testing.process import polls
from kvserver.testing.watchdog import watchdog
from tests.support.tiers import Tier, tier_of

PR_SET_CHILD_SUBREAPER = 36
MAY_DIFFER = ("PYTEST_CURRENT_TEST", "ETCD_", "GOFAIL_")
"""The prefixes of the variables in which a forked member may differ from its fork server."""

_lock = threading.Lock()
_servers: list[ForkServer] = []
_variables: dict[str, str] = {}
"""The environment of the fork servers."""
_is_allowed = False


class ForkedProcess:
    """A child process, with the methods of `subprocess.Popen` that tests call on a member."""

    def __init__(self, args: Sequence[str], pid: int) -> None:
        self.args = args
        self.pid = pid
        self.returncode: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid:
                    self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float = float("inf")) -> int:
        for _ in polls(timeout, 0.002):
            if (code := self.poll()) is not None:
                return code
        raise subprocess.TimeoutExpired(self.args, timeout)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """A process that runs `fork_server.py`. It exits when the test process does."""

    def __init__(self, python: Path) -> None:
        self._member: ForkedProcess | None = None
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            arguments = [python, "-P", Path(__file__).with_name("fork_server.py")]
            streams = [
                (os.POSIX_SPAWN_DUP2, theirs.fileno(), 0),
                (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ]
            self.pid = os.posix_spawn(python, arguments, _variables, file_actions=streams)
        self._channel = ours

    def is_free(self) -> bool:
        return self._member is None or self._member.poll() is not None

    def fork(self, request: dict, log: int) -> ForkedProcess:
        # Adopt orphans only now, because the orphans of other programs would stay zombies here.
        prctl = ctypes.CDLL(None).prctl
        prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(self._channel, [json.dumps(request).encode()], [log])
            pid = int(self._channel.recv(20))
        except (OSError, ValueError):
            pytest.fail("The fork server has exited. Check that `kvserver --version` works.")
        finally:
            prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        self._member = ForkedProcess(request["arguments"], pid)
        return self._member

    def close(self) -> None:
        self._channel.close()
        os.waitpid(self.pid, 0)


def can_fork(variables: Mapping[str, str]) -> bool:
    """Whether the running test may fork a member with this environment. Python and the C library
    read some variables only when a program starts."""
    return _is_allowed and _comparable(variables) == _comparable(_variables)


def _comparable(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if not name.startswith(MAY_DIFFER)}


def fork_member(
    arguments: Sequence[str | Path], variables: Mapping[str, str], directory: Path, log: int
) -> ForkedProcess:
    """Start a member. `arguments` begin with the path of `kvserver`, and `log` is the file
    descriptor for its output."""
    request = {
        "arguments": [os.fspath(word) for word in arguments],
        "variables": dict(variables),
        "directory": os.path.abspath(directory),
        "process_group": watchdog().process_group,
    }
    with _lock:
        server = next(filter(ForkServer.is_free, _servers), None)
        if server is None:
            server = ForkServer(Path(arguments[0]).with_name("python"))
            _servers.append(server)
        return server.fork(request, log)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "real_starts: the test's members aren't forked")


def pytest_collection_finish() -> None:
    _variables.update(os.environ)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    global _is_allowed
    needs_real_starts = item.get_closest_marker("real_starts") or tier_of(item) is Tier.SYSTEM
    _is_allowed = sys.platform == "linux" and not needs_real_starts
    return (yield)


def pytest_sessionfinish() -> None:
    while _servers:
        _servers.pop().close()
