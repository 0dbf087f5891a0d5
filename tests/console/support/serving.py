"""Runs `keydeck serve` on free ports for tests."""

from __future__ import annotations

import os
import re
import signal
import sqlite3
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from kvserver.testing.ports import free_ports
from tests.support.members.servers import PROGRAMS, ServerProcess, wait_until

SECONDS_MAX = 120.0
START_ATTEMPTS_MAX = 3


class ServeProcess:
    """A `keydeck serve` process. `member` is the command of its member; without it, `flags` must
    select a cluster. `command` starts the console and runs in `directory`."""

    def __init__(
        self,
        data_dir: Path,
        *,
        member: Sequence[str] = (),
        flags: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        command: Sequence[str] = (str(PROGRAMS / "keydeck"),),
        directory: Path | None = None,
    ) -> None:
        self.data_dir = data_dir
        self.client_port, self.peer_port, self.console_port = free_ports(3)
        self.password: str | None = None
        self._member = " ".join(member)
        self._flags = list(flags)
        self._environment = dict(environment or {})
        self._command = command
        self._directory = directory or data_dir.parent
        self._log = data_dir.with_name("serve.log")
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def base(self) -> str:
        return f"http://127.0.0.1:{self.console_port}"

    @property
    def client_url(self) -> str:
        return f"http://127.0.0.1:{self.client_port}"

    def spawn(self) -> None:
        ports = [
            f"--client-port={self.client_port}",
            f"--peer-port={self.peer_port}",
            f"--console-port={self.console_port}",
        ]
        command = [*self._command, "serve", f"--data-dir={self.data_dir}"]
        settings = {"KEYDECK_MEMBER_COMMAND": self._member, "PYTHONUNBUFFERED": "1"}
        environment = os.environ | settings | self._environment
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [*command, *ports, *self._flags],
                cwd=self._directory,
                env=environment,
                stdout=log,
                stderr=log,
            )

    def start(self) -> None:
        """Start and return when the address is printed, that is, when the console is ready. If a
        port was taken meanwhile, others are tried."""
        for attempt in range(START_ATTEMPTS_MAX):
            self.spawn()
            try:
                self.wait_until(lambda: "Ctrl-C stops it." in self.output())
                break
            except BaseException:
                self.kill()
                is_taken = " is in use" in self.output() and not self.data_dir.exists()
                if not is_taken or attempt == START_ATTEMPTS_MAX - 1:
                    raise
                self.client_port, self.peer_port, self.console_port = free_ports(3)
        found = re.search(r"with the password\s+(\S+)", self.output())
        self.password = found[1] if found else None
        if self.password:
            # Tests sign in more than once, with the same password.
            with self.database() as database:
                database.execute("update console_account set must_change_password = 0")

    @contextmanager
    def database(self) -> Iterator[sqlite3.Connection]:
        """Open the console's SQLite database."""
        connection = sqlite3.connect(self.data_dir / "console" / "console.sqlite3")
        try:
            with connection:
                yield connection
        finally:
            connection.close()

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition. Fail with the end of the output if the console exits or time runs
        out."""

        def is_met() -> bool:
            if condition():
                return True
            assert self._process is None or self._process.poll() is None, "the console has ended"
            return False

        try:
            wait_until(is_met, SECONDS_MAX, "a condition of the console")
        except AssertionError as error:
            error.add_note(self.output()[-3000:])
            raise

    def wait(self) -> int:
        assert self._process is not None
        return self._process.wait(SECONDS_MAX)

    def stop(self, sign: signal.Signals = signal.SIGTERM) -> int:
        if self._process is None or self._process.poll() is not None:
            return 0
        self._process.send_signal(sign)
        return self.wait()

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        self._process.wait()
        self._process = None

    def member_pid(self) -> int:
        [pid] = self.member_pids()
        return pid

    def member_pids(self) -> list[int]:
        """The process IDs of the members, in the order of their start."""
        return [pid for pid in self._children() if not _is_console(pid)]

    def console_pid(self) -> int:
        """The ID of the child process that serves the pages."""
        assert self._process is not None
        return next(filter(_is_console, self._children()), self._process.pid)

    def _children(self) -> list[int]:
        assert self._process is not None
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        return [int(pid) for pid in children.read_text().split()]

    def kill_member(self) -> None:
        os.kill(self.member_pid(), signal.SIGKILL)

    def console_rss_bytes(self) -> int:
        """Memory of the console's process, without its member."""
        pages = int(Path(f"/proc/{self.console_pid()}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE")

    def console_peak_bytes(self) -> int:
        """The most memory that the console has held since it started."""
        status = Path(f"/proc/{self.console_pid()}/status").read_text()
        found = re.search(r"VmHWM:\s+(\d+) kB", status)
        assert found
        return int(found[1]) * 1024


def _is_console(pid: int) -> bool:
    try:
        return b"--no-member" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError:
        return False


@contextmanager
def console_for(servers: Sequence[ServerProcess], directory: Path) -> Iterator[ServeProcess]:
    """Start a console for a cluster that is already running."""
    endpoints = ",".join(server.client_url for server in servers)
    process = ServeProcess(directory / "console", flags=["--no-member", f"--endpoints={endpoints}"])
    process.start()
    try:
        yield process
    finally:
        process.stop()
