"""Temporary Keydeck members and clusters. Their state is read over plain HTTP from a separate
metrics port, which works with any TLS and authentication settings."""

from __future__ import annotations

import http.client
import os
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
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
"""With `-P`, modules in the working directory don't replace those that the server imports."""
PROBE_SECONDS_MAX = 5.0
TLS_FLAGS = {"cert-file", "auto-tls"}
RESERVED_FLAGS = {
    *("name", "data-dir", "wal-dir", "config-file", "initial-cluster"),
    *("listen-client-urls", "listen-peer-urls", "listen-metrics-urls"),
}


@dataclass(eq=False, repr=False)
class Member(MemberProcess):
    """A Keydeck member. It keeps its data and ports when it is stopped or killed."""

    cluster: Cluster = field(kw_only=True)
    metrics_port: int = field(default_factory=free_port)
    is_paused: bool = False

    def __repr__(self) -> str:
        return f"<Member {self.name} at {self.endpoint}>"

    @property
    def endpoint(self) -> str:
        """The URL for clients, such as `http://127.0.0.1:12379`."""
        return self.client_url

    @property
    def port(self) -> int:
        """The port for clients, on `host`."""
        return self.client_port

    @property
    def client_url(self) -> str:
        scheme = "https" if TLS_FLAGS & _names(self.flags) else "http"
        return f"{scheme}://{self.host}:{self.client_port}"

    def start(self) -> None:
        """Start the member again, and wait until all running members answer linearizable reads.
        Returns at once if they are still too few for that. Raises ServerFailed."""
        self.spawn()
        self.is_paused = False
        self._wait_for_cluster()

    def stop(self) -> None:
        """Shut the member down with SIGTERM, and wait until it has exited."""
        self.terminate()

    def pause(self) -> None:
        """Freeze the member with SIGSTOP. Its connections stay open, but it doesn't respond."""
        assert self.running(), f"member {self.name} is not running"
        self._send(signal.SIGSTOP)
        os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        self.is_paused = True

    def resume(self) -> None:
        """Continue after `pause`, and wait as `start` does. Raises ServerFailed."""
        self._send(signal.SIGCONT)
        self.is_paused = False
        self._wait_for_cluster()

    def arguments(self) -> list[str]:
        metrics = f"--listen-metrics-urls=http://{self.host}:{self.metrics_port}"
        return [*super().arguments(), metrics]

    def answers(self) -> bool:
        return bool(self._get("/readyz/linearizable_read"))

    def is_active(self) -> bool:
        """Whether the member is running and not paused."""
        return self.running() and not self.is_paused

    def is_leader(self) -> bool:
        """Whether the member is the leader, and a majority confirms it."""
        if not (self.is_active() and self.answers()):
            return False
        return "etcd_server_is_leader 1" in self._get("/metrics").splitlines()

    def _wait_for_cluster(self) -> None:
        if self.cluster.has_majority():
            for member in self.cluster.members:
                if member is self or member.is_active():
                    member.wait_ready()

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


@dataclass
class Cluster:
    """The members that `running_cluster` has started."""

    members: list[Member] = field(default_factory=list)

    @property
    def endpoints(self) -> list[str]:
        """The client URLs of all members, running or not."""
        return [member.endpoint for member in self.members]

    def has_majority(self) -> bool:
        """Whether more than half of the members are running and not paused."""
        return 2 * sum(member.is_active() for member in self.members) > len(self.members)

    def leader(self) -> Member:
        """Return the leader, waiting for an election if necessary. Raises ServerFailed if there is
        no majority, or no leader within two minutes."""
        for _ in polls(READY_SECONDS_MAX):
            if not self.has_majority():
                raise ServerFailed("There is no leader: too many members are stopped or paused.")
            for member in self.members:
                if member.is_leader():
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
    _check(size, flags)
    cluster = Cluster()
    with ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=watchdog().directory)))
        for name in (f"m{index}" for index in range(size)):
            member = Member(
                COMMAND, data / name, name, flags, working_directory=Path.cwd(), cluster=cluster
            )
            stack.callback(member.kill)
            cluster.members.append(member)
        form_cluster(cluster.members)
        start_together(cluster.members)
        yield cluster


@contextmanager
def running_member(*, flags: Sequence[str] = ()) -> Iterator[Member]:
    """Run a cluster of one member; see `running_cluster`."""
    with running_cluster(1, flags=flags) as cluster:
        yield cluster.members[0]


def _check(size: int, flags: Sequence[str]) -> None:
    if size < 1:
        raise ValueError(f"A cluster needs at least one member, not {size}.")
    if isinstance(flags, str):
        raise ValueError(f"The flags must be a list, such as [{flags!r}].")
    if reserved := RESERVED_FLAGS & _names(flags):
        raise ValueError(f"--{min(reserved)} can't be set for a test server.")


def _names(flags: Sequence[str]) -> set[str]:
    return {flag.lstrip("-").partition("=")[0] for flag in flags if flag.startswith("-")}
