"""Runs the members and the console as child processes of `manage.py serve`.

The children exit when `serve` does, even if it is killed. If the console process dies, it is
restarted while the members keep running."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

from console.serving.ports import accepts
from kvserver.platform.system import end_with_parent

NAME = "keydeck"
HOST = "127.0.0.1"
START_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 20.0
WATCH_SECONDS = 0.2
RESTART_SECONDS = 1.0
PORTS_APART = 10
LOG_LINES_SHOWN = 10


class ChildFailed(Exception):
    """A child process failed to start, or the only member has exited."""


class ChildEnded(ChildFailed):
    """A child process exited before it was ready."""


@dataclass(frozen=True, slots=True)
class LocalMember:
    """Directory, ports and log file of one member."""

    name: str
    data_dir: Path
    client_port: int
    peer_port: int
    log: Path
    client_host: str = HOST

    @property
    def listen_client_urls(self) -> str:
        """The value of --listen-client-urls. The member listens on `client_host`, and always on the
        loopback address, which the console uses."""
        host = f"[{self.client_host}]" if ":" in self.client_host else self.client_host
        url = f"http://{host}:{self.client_port}"
        if self.client_host in (HOST, "localhost", "0.0.0.0", "::"):
            return url
        return f"{url},{self.client_url}"

    @property
    def client_url(self) -> str:
        return f"http://{HOST}:{self.client_port}"

    @property
    def peer_url(self) -> str:
        return f"http://{HOST}:{self.peer_port}"


def log_directory(data_dir: Path) -> Path:
    return data_dir / "logs"


def local_members(
    data_dir: Path, count: int, client_port: int, peer_port: int
) -> list[LocalMember]:
    """Return the members to start. A single member uses `data_dir`/member. Several members use
    `data_dir`/cluster-of-<count>, so each cluster size has separate data. Their ports are
    PORTS_APART apart."""
    logs = log_directory(data_dir)
    if count == 1:
        return [
            LocalMember(NAME, data_dir / "member", client_port, peer_port, logs / f"{NAME}.log")
        ]
    return [
        LocalMember(
            f"{NAME}-{number + 1}",
            data_dir / f"cluster-of-{count}" / f"{NAME}-{number + 1}",
            client_port + PORTS_APART * number,
            peer_port + PORTS_APART * number,
            logs / f"{NAME}-{number + 1}.log",
        )
        for number in range(count)
    ]


def command_line(member: LocalMember, cluster: Sequence[LocalMember]) -> list[str]:
    """The command that starts a member. KEYDECK_MEMBER_COMMAND can name another program that
    accepts etcd's flags."""
    program = os.environ.get("KEYDECK_MEMBER_COMMAND")
    initial = ",".join(f"{other.name}={other.peer_url}" for other in cluster)
    retention = []
    if not any(f"ETCD_AUTO_COMPACTION_{name}" in os.environ for name in ("RETENTION", "MODE")):
        retention.append("--auto-compaction-retention=24h")
        if not program and "ETCD_AUTO_COMPACTION_RETENTION_MIN" not in os.environ:
            retention.append("--auto-compaction-retention-min=5m")  # etcd doesn't have this flag
    return [
        *(program.split() if program else [sys.executable, "-P", "-m", "kvserver"]),
        f"--name={member.name}",
        f"--data-dir={member.data_dir}",
        f"--listen-client-urls={member.listen_client_urls}",
        f"--advertise-client-urls={member.client_url}",
        f"--listen-peer-urls={member.peer_url}",
        f"--initial-advertise-peer-urls={member.peer_url}",
        f"--initial-cluster={initial}",
        *retention,
    ]


class Child:
    """A process that accepts clients on `port`. `name` is for messages. Its output goes to `log`,
    or else to the terminal; the log of the previous run is kept with the suffix `.1`."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        port: int,
        host: str = HOST,
        log: Path | None = None,
    ) -> None:
        self._log = log
        self.name = name
        self._command = list(command)
        self._address = host, port
        self._process: subprocess.Popen[bytes] | None = None

    def spawn(self) -> None:
        if self._log:
            self._log.parent.mkdir(exist_ok=True)
            if self._log.exists():
                self._log.replace(f"{self._log}.1")
        with self._log.open("ab") if self._log else nullcontext() as output:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                # Ctrl-C reaches the parent only, which then ends its children in order.
                start_new_session=True,
                preexec_fn=end_with_parent,
            )

    def log_tail(self) -> str:
        """The last lines of the log, to append to a message about a failure."""
        if self._log is None or not self._log.exists():
            return ""
        with self._log.open(errors="replace") as log:
            lines = "".join(f"    {line}" for line in deque(log, LOG_LINES_SHOWN)).rstrip()
        return f"\n  The end of {self._log}:\n{lines}" if lines else ""

    def wait_ready(self, seconds_max: float) -> None:
        """Wait until the process accepts clients. Raises ChildFailed if it exits or times out
        first."""
        deadline = time.monotonic() + seconds_max
        while not accepts(*self._address):
            code = self.status()
            if code is not None:
                raise ChildEnded(
                    f"{self.name} exited with status {code} before it was ready{self.log_tail()}"
                )
            if time.monotonic() > deadline:
                self.stop()
                raise ChildFailed(
                    f"{self.name} was not ready within {seconds_max:.0f} s{self.log_tail()}"
                )
            time.sleep(0.05)

    def status(self) -> int | None:
        """The exit status, negative for a signal; None while it runs."""
        assert self._process is not None
        return self._process.poll()

    def terminate(self) -> None:
        """Send SIGTERM without waiting."""
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()

    def stop(self) -> None:
        """Send SIGTERM and wait. Kill the process if it doesn't exit in time."""
        process = self._process
        self.terminate()
        if process is None or process.poll() is not None:
            return
        try:
            process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def start_compiler() -> subprocess.Popen[bytes] | None:
    """Start compiling the server's performance-critical modules with mypyc in the background.
    Members use the result when they next start. Does nothing if KEYDECK_COMPILED or
    KEYDECK_MEMBER_COMMAND is set."""
    if os.environ.get("KEYDECK_COMPILED") or os.environ.get("KEYDECK_MEMBER_COMMAND"):
        return None

    def prepare() -> None:
        end_with_parent()
        os.nice(19)

    return subprocess.Popen(
        [sys.executable, "-P", "-m", "kvserver.tools.compile"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        preexec_fn=prepare,
    )


class Supervisor:
    """Starts, monitors and stops the members of one cluster and their console."""

    def __init__(
        self, cluster: Sequence[LocalMember], console: Child, report: Callable[[str], None]
    ) -> None:
        self._members = [
            Child(
                _name(member, cluster),
                command_line(member, cluster),
                member.client_port,
                log=member.log,
            )
            for member in cluster
        ]
        self._has_one_member = len(cluster) == 1
        self._console = console
        self._report = report
        self._compiler: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the members and the console, and wait until they accept clients. Raises
        `ChildFailed` if a member isn't ready in time, if all members exit, or if the console exits
        by itself."""
        for member in self._members:
            member.spawn()
        for member in list(self._members):
            try:
                member.wait_ready(START_SECONDS_MAX)
            except ChildEnded as error:  # it may have been removed from the cluster
                self._members.remove(member)
                if not self._members:
                    raise
                self._report(_stopped(member) if member.status() == 0 else str(error))
        self._console.spawn()
        try:
            # Wait without a timeout, because the console may have to migrate a large database.
            self._console.wait_ready(math.inf)
        except ChildFailed:
            if (self._console.status() or 0) >= 0:
                raise
            # `watch` restarts a console that was killed.
        self._compiler = start_compiler()

    def watch(self) -> None:
        """Block, and restart the console whenever it exits. Raises ChildFailed if the only member
        exits.

        A cluster of several members can outlive all these processes, because a user may restart or
        replace its members one by one. So its console keeps running."""
        running = list(self._members)
        while True:
            time.sleep(WATCH_SECONDS)
            for member in [child for child in running if child.status() is not None]:
                running.remove(member)
                ended = f"{member.name} exited unexpectedly with status {member.status()}"
                if self._has_one_member:
                    raise ChildFailed(ended + member.log_tail())
                if member.status() == 0:
                    self._report(_stopped(member))
                else:
                    self._report(f"{ended}; the console keeps running.{member.log_tail()}")
            if self._compiler is not None:
                self._compiler.poll()  # so that it doesn't stay a zombie process
            if self._console.status() is not None:
                self._report(
                    f"the console exited with status {self._console.status()}; restarting it."
                )
                time.sleep(RESTART_SECONDS)
                self._console.spawn()

    def stop(self) -> None:
        if self._compiler is not None:
            self._compiler.terminate()
        self._console.stop()
        for member in self._members:
            member.terminate()
        for member in self._members:
            member.stop()


def _stopped(member: Child) -> str:
    """Describe the exit of a member with status 0, which isn't a failure."""
    return (
        f"{member.name} exited because it was stopped or removed from the cluster; "
        "the console keeps running."
    )


def _name(member: LocalMember, cluster: Sequence[LocalMember]) -> str:
    return "the member" if len(cluster) == 1 else member.name
