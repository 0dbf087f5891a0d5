"""Runs temporary Keydeck servers for tests, which can stop, kill or pause each member.

`running_member` and `running_cluster` are the entry points."""

from __future__ import annotations

import http.client
import os
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from kvserver.testing.ports import free_port
from kvserver.testing.process import (
    READY_SECONDS_MAX,
    MemberProcess,
    ServerFailed,
    form_cluster,
    polls,
    start_together,
)
from kvserver.testing.watchdog import watchdog

COMMAND = (sys.executable, "-P", "-m", "kvserver", "--unsafe-no-fsync")
"""The command that starts a test server. Python's `-P` option keeps modules in the working
directory from replacing the modules that the server imports."""
PROBE_SECONDS_MAX = 5.0
TLS_FLAGS = {"cert-file", "auto-tls"}
RESERVED_FLAGS = {
    *("name", "data-dir", "wal-dir", "config-file", "initial-cluster"),
    *("listen-client-urls", "listen-peer-urls", "listen-metrics-urls"),
}


@dataclass(eq=False)
class _KeydeckProcess(MemberProcess):
    """A member whose state is read over plain HTTP from a separate metrics port, which works with
    any TLS and authentication settings."""

    metrics_port: int = field(default_factory=free_port)
    is_paused: bool = False

    @property
    def client_url(self) -> str:
        scheme = "https" if TLS_FLAGS & _flag_names(self.flags) else "http"
        return f"{scheme}://{self.host}:{self.client_port}"

    def arguments(self) -> list[str]:
        metrics = f"--listen-metrics-urls=http://{self.host}:{self.metrics_port}"
        return [*super().arguments(), metrics]

    def answers(self) -> bool:
        return bool(self._get("/readyz/linearizable_read"))

    def is_active(self) -> bool:
        return self.running() and not self.is_paused

    def is_leader(self) -> bool:
        """Whether the member is the leader, and a majority confirms it."""
        if not (self.is_active() and self.answers()):
            return False
        return "etcd_server_is_leader 1" in self._get("/metrics").splitlines()

    def _get(self, path: str) -> str:
        """The body of a successful response from the metrics port, or an empty string."""
        connection = http.client.HTTPConnection(self.host, self.metrics_port, PROBE_SECONDS_MAX)
        try:
            connection.request("GET", path)
            with connection.getresponse() as response:
                return response.read().decode() if response.status == 200 else ""
        except (OSError, http.client.HTTPException):
            return ""
        finally:
            connection.close()


class Member:
    """A test server, as `running_member` and `running_cluster` provide it. It keeps its data and
    its ports when it is stopped or killed."""

    def __init__(self, process: _KeydeckProcess, cluster: Sequence[_KeydeckProcess]) -> None:
        self._process = process
        self._cluster = cluster

    def __repr__(self) -> str:
        return f"<Member {self._process.name} at {self.endpoint}>"

    @property
    def endpoint(self) -> str:
        """The URL for clients, such as `http://127.0.0.1:12379`."""
        return self._process.client_url

    @property
    def host(self) -> str:
        """The IP address for clients."""
        return self._process.host

    @property
    def port(self) -> int:
        """The port for clients."""
        return self._process.client_port

    def stop(self) -> None:
        """Shut the member down with SIGTERM, and wait until it has exited."""
        self._process.terminate()

    def kill(self) -> None:
        """End the member at once with SIGKILL, like a crash."""
        self._process.kill()

    def start(self) -> None:
        """Start the member again, and wait until all running members answer linearizable reads.
        Doesn't wait if the running members are not a majority. Raises ServerFailed."""
        self._process.spawn()
        self.resume()

    def pause(self) -> None:
        """Freeze the member with SIGSTOP. Its connections stay open, but it doesn't respond."""
        assert self._process.running(), f"member {self._process.name} is not running"
        if not self._process.is_paused:
            self._process.send(signal.SIGSTOP)
            os.waitpid(self._process.pid, os.WUNTRACED)
        self._process.is_paused = True

    def resume(self) -> None:
        """Let a paused member run again, and wait until all running members answer linearizable
        reads. Doesn't wait if the running members are not a majority. Raises ServerFailed if a
        member exits or doesn't become ready."""
        self._process.send(signal.SIGCONT)
        self._process.is_paused = False
        if _has_majority(self._cluster):
            for process in (self._process, *filter(_KeydeckProcess.is_active, self._cluster)):
                process.wait_ready()

    def log(self, bytes_max: int = 100_000) -> str:
        """Return the end of the member's log, which includes earlier runs."""
        return self._process.log(bytes_max)


class Cluster:
    """A test cluster, as `running_cluster` provides it."""

    def __init__(self, processes: Sequence[_KeydeckProcess]) -> None:
        self._processes = processes
        self.members = [Member(process, processes) for process in processes]
        """All members, running or not."""

    @property
    def endpoints(self) -> list[str]:
        """The client URLs of all members, running or not."""
        return [member.endpoint for member in self.members]

    def leader(self) -> Member:
        """Return the leader, waiting for an election if necessary. Raises ServerFailed if there is
        no majority, or no leader within two minutes."""
        for _ in polls(READY_SECONDS_MAX):
            if not _has_majority(self._processes):
                raise ServerFailed("There is no leader: too many members are stopped or paused.")
            for member in self.members:
                if member._process.is_leader():
                    return member
        raise ServerFailed(f"No leader was elected within {READY_SECONDS_MAX:g} s.")


@contextmanager
def running_cluster(size: int = 3, *, flags: Sequence[str] = ()) -> Iterator[Cluster]:
    """Run an empty cluster on free ports of 127.0.0.1. When the block ends, its members are killed
    and their data is removed.

    `flags` are passed to every member; paths in them are relative to the current directory. Raises
    ValueError for a flag that sets a name, an address or a data directory, and ServerFailed if a
    member doesn't start.
    """
    _check_arguments(size, flags)
    if not find_spec("lmdb"):
        raise ServerFailed("To run a test server, install keydeck_client with the extra `testing`.")
    with ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=watchdog().directory)))
        processes = [
            _KeydeckProcess(COMMAND, data / name, name, flags, working_directory=Path.cwd())
            for name in (f"m{index}" for index in range(size))
        ]
        for process in processes:
            stack.callback(process.kill)
        form_cluster(processes)
        start_together(processes)
        yield Cluster(processes)


@contextmanager
def running_member(*, flags: Sequence[str] = ()) -> Iterator[Member]:
    """Run a cluster of one member; see `running_cluster`."""
    with running_cluster(1, flags=flags) as cluster:
        yield cluster.members[0]


def _has_majority(processes: Sequence[_KeydeckProcess]) -> bool:
    active = [process for process in processes if process.is_active()]
    return 2 * len(active) > len(processes)


def _check_arguments(size: int, flags: Sequence[str]) -> None:
    if size < 1:
        raise ValueError(f"A cluster needs at least one member, not {size}.")
    if isinstance(flags, str):
        raise ValueError(f"The flags must be a list, such as [{flags!r}].")
    if reserved := RESERVED_FLAGS & _flag_names(flags):
        raise ValueError(
            f"--{min(reserved)} can't be set for a test server, which manages that setting itself."
        )


def _flag_names(flags: Sequence[str]) -> set[str]:
    return {flag.lstrip("-").partition("=")[0] for flag in flags if flag.startswith("-")}
