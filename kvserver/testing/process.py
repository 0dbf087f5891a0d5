"""Runs a member as a child process of a test: Keydeck, or any program that accepts etcd's flags."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kvserver.testing.ports import free_port
from kvserver.testing.watchdog import watchdog

READY_SECONDS_MAX = 120.0
STOP_SECONDS_MAX = 60.0
POLL_SECONDS = 0.01
START_ATTEMPTS_MAX = 3
LOG_LINES_SHOWN = 20
NOT_INHERITED = ("ETCD_", "GOFAIL_", "NOTIFY_SOCKET", "PYTHONOPTIMIZE")
"""Prefixes of environment variables that would change a member or keep it from starting."""


class ServerFailed(AssertionError):
    """A member exited or didn't become ready, or a cluster has no leader. The message about a
    member contains its log."""


def polls(seconds_max: float, poll_seconds: float = POLL_SECONDS) -> Iterator[None]:
    """Yield at once, and then every `poll_seconds` until `seconds_max` have passed."""
    deadline = time.monotonic() + seconds_max
    yield
    while time.monotonic() <= deadline:
        time.sleep(poll_seconds)
        yield


@dataclass(eq=False)
class MemberProcess(ABC):
    """One member as a child process. It keeps its data directory and ports, so that it can be
    killed and started again on the same state. etcd's flags are appended to `command`."""

    command: Sequence[str]
    data_dir: Path
    name: str = "default"
    flags: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    client_port: int = 0
    peer_port: int = 0
    host: str = "127.0.0.1"
    initial_cluster: str = ""
    peer_scheme: str = "http"
    working_directory: Path | None = None
    """The base of relative paths in flags. The default is the parent of `data_dir`."""
    process: subprocess.Popen[bytes] | None = None
    _log_start: int = field(default=0, init=False, repr=False)

    @property
    @abstractmethod
    def client_url(self) -> str: ...

    @abstractmethod
    def answers(self) -> bool:
        """Whether the member is ready for clients."""

    @property
    def peer_url(self) -> str:
        return f"{self.peer_scheme}://{self.host}:{self.peer_port}"

    @property
    def log_path(self) -> Path:
        return self.data_dir.with_name(self.data_dir.name + ".log")

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def arguments(self) -> list[str]:
        client = self.client_url
        peer = self.peer_url
        initial_cluster = self.initial_cluster or f"{self.name}={peer}"
        return [
            *self.command,
            f"--name={self.name}",
            f"--data-dir={self.data_dir}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster={initial_cluster}",
            *self.flags,
        ]

    def variables(self) -> dict[str, str]:
        """The environment of the process."""
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(NOT_INHERITED)
        }
        return {**inherited, **self.environment}

    def allocate_ports(self) -> None:
        self.client_port = self.client_port or free_port()
        self.peer_port = self.peer_port or free_port()

    def spawn(self) -> None:
        """Start the process without waiting for it to be ready."""
        assert not self.running(), f"member {self.name} is already running"
        self.allocate_ports()
        self.data_dir.parent.mkdir(parents=True, exist_ok=True)
        with self.log_path.open("ab") as log:
            self._log_start = log.tell()
            directory = self.working_directory or self.data_dir.parent
            self.process = self._create_process(directory, log.fileno())

    def _create_process(self, directory: Path, log_descriptor: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            self.arguments(),
            stdin=subprocess.DEVNULL,
            stdout=log_descriptor,
            stderr=log_descriptor,
            env=self.variables(),
            cwd=directory,
            process_group=watchdog().process_group,
        )

    def start(self) -> None:
        """Start the process and wait until it is ready. Raises ServerFailed if it exits or isn't
        ready in time. If an automatically chosen port is taken, first try again with new ports."""
        may_change_ports = not self.client_port
        for attempt in range(START_ATTEMPTS_MAX):
            self.spawn()
            try:
                self.wait_ready()
                return
            except ServerFailed:
                is_port_taken = "address already in use" in self.log().lower()
                can_retry = may_change_ports and is_port_taken
                if not can_retry or attempt == START_ATTEMPTS_MAX - 1:
                    raise
                self.client_port = self.peer_port = 0

    def wait_ready(self, seconds_max: float = READY_SECONDS_MAX) -> None:
        """Wait until the member is ready. Raises ServerFailed if the member exits. If the member
        isn't ready within `seconds_max`, kills it and raises ServerFailed too."""
        for _ in polls(seconds_max):
            if not self.running():
                raise self._failure("ended before it was ready")
            if self.answers():
                return
        self.kill()
        raise self._failure(f"was not ready within {seconds_max:g} s")

    def running(self) -> bool:
        """Whether the process exists, paused or not."""
        return self.process is not None and self.process.poll() is None

    def terminate(self, seconds_max: float = STOP_SECONDS_MAX) -> int:
        """Send SIGTERM and wait. Returns the exit status, -9 if the process had to be killed."""
        self.send(signal.SIGTERM)
        # Resume the process, because it can't handle SIGTERM while it is paused.
        self.send(signal.SIGCONT)
        return self.wait_exit(seconds_max)

    def kill(self) -> int:
        """End the process at once with SIGKILL, like a crash. Returns the exit status."""
        self.send(signal.SIGKILL)
        return self.process.wait(STOP_SECONDS_MAX) if self.process else 0

    def wait_exit(self, seconds_max: float) -> int:
        """Wait for the process to exit, and return its exit status. Kill the process if it is still
        running after `seconds_max`."""
        try:
            return self.process.wait(seconds_max) if self.process else 0
        except subprocess.TimeoutExpired:
            return self.kill()

    def log(self, bytes_max: int = 6000) -> str:
        """Return the end of the member's log, which includes earlier runs."""
        try:
            data = self.log_path.read_bytes()
        except FileNotFoundError:
            return ""
        return data[-bytes_max:].decode(errors="replace")

    def send(self, number: signal.Signals) -> None:
        if self.process is not None:
            self.process.send_signal(number)  # does nothing after the exit

    def _failure(self, problem: str) -> ServerFailed:
        """Build an error with the first and the last lines of the log. The first lines matter if a
        flag is invalid, because a long help text follows that message."""
        lines = self.log_path.read_bytes()[self._log_start :].decode(errors="replace").splitlines()
        if len(lines) > 2 * LOG_LINES_SHOWN:
            lines[LOG_LINES_SHOWN:-LOG_LINES_SHOWN] = ["[...]"]
        return ServerFailed("\n".join([f"Member {self.name} {problem}. Its log:", *lines]))


def form_cluster(members: Sequence[MemberProcess]) -> None:
    """Configure members that haven't been started as the initial members of one cluster."""
    for member in members:
        member.allocate_ports()
    for member in members:
        member.initial_cluster = ",".join(f"{other.name}={other.peer_url}" for other in members)


def start_together(members: Sequence[MemberProcess]) -> None:
    """Start the members that aren't running and wait until all are ready, which needs a quorum.
    Raises ServerFailed if a member exits or isn't ready in time."""
    for member in members:
        if not member.running():
            member.spawn()
    for member in members:
        member.wait_ready()
