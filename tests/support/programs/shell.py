"""Runs installed programs as a user does: from a shell, outside the checkout, without settings."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.members.servers import ServerProcess, wait_until

SECONDS_MAX = 30
POLL_SECONDS = 0.2


class InstalledMember(ServerProcess):
    def variables(self) -> dict[str, str]:
        return dict(self.environment)


@dataclass
class Job:
    """A command that has been started. Its standard output and error are in `log`."""

    command: str
    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def find(self, pattern: str) -> str:
        """Return the first group of `pattern` in the output, or else the whole match."""
        output = self.output()
        found = re.search(pattern, output, re.MULTILINE)
        assert found and "Traceback" not in output, f"{self.command} printed:\n{output}"
        return found[1 if found.groups() else 0]

    def wait_for(self, pattern: str) -> str:
        def has_matched_or_ended() -> bool:
            is_running = self.process.poll() is None
            return not is_running or bool(re.search(pattern, self.output(), re.MULTILINE))

        wait_until(has_matched_or_ended, SECONDS_MAX, f"{pattern!r} from {self.command}")
        return self.find(pattern)

    def wait(self, seconds_max: float = SECONDS_MAX) -> int:
        return self.process.wait(seconds_max)

    def expect_success(self) -> None:
        assert self.wait() == 0, f"{self.command} failed:\n{self.output()}"

    def interrupt(self) -> None:
        """Send SIGINT, after which the command must end with status 0."""
        self.process.send_signal(signal.SIGINT)
        self.expect_success()

    def kill(self) -> None:
        """End the command and its children, if it still runs."""
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Shell(ExitStack):
    """Runs commands in `directory`, and ends those that still run when it is closed. Keyword
    arguments of its methods are environment variables."""

    def __init__(self, programs: Path, directory: Path) -> None:
        super().__init__()
        self.programs = programs
        self.directory = directory
        self.variables = {
            "PATH": f"{programs}:{os.defpath}",
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "LANG": "C.UTF-8",
        }
        self._jobs = 0

    def run(self, command: str, pattern: str = "", stdin: str = "", **variables: str) -> str:
        """Run a command or script that must succeed, and return `Job.find` of `pattern`."""
        job = self._spawn(command, stdin, variables)
        job.expect_success()
        return job.find(pattern)

    def repeat(self, command: str, pattern: str = "", **variables: str) -> str:
        """Like `run`, but try again until the command succeeds and its output matches."""
        job = self._spawn(command, "", variables)

        def succeeds() -> bool:
            nonlocal job
            if job.wait() == 0 and re.search(pattern, job.output(), re.MULTILINE):
                return True
            assert "TypeError" not in job.output(), job.output()
            job = self._spawn(command, "", variables)
            return False

        wait_until(succeeds, SECONDS_MAX, f"{pattern!r} from {command}", POLL_SECONDS)
        return job.find(pattern)

    def start(self, command: str, **variables: str) -> Job:
        """Start a single command in the background."""
        return self._spawn(f"exec {command.removeprefix('exec ')}", "", variables)

    def member(self, data_dir: str, **options: object) -> ServerProcess:
        """Create a member without starting it."""
        command = [str(self.programs / "kvserver")]
        member = InstalledMember(
            command, self.directory / data_dir, environment=self.variables.copy(), **options
        )
        self.callback(member.kill)
        return member

    def serve(self, data_dir: str) -> ServerProcess:
        """Start a single member, and make it the endpoint of later commands."""
        member = self.member(data_dir)
        member.start()
        self.variables["ETCDCTL_ENDPOINTS"] = member.client_url
        return member

    def _spawn(self, command: str, stdin: str, variables: dict[str, str]) -> Job:
        self._jobs += 1
        log = self.directory / f"{self._jobs}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                ["sh", "-euc", command],
                cwd=self.directory,
                env=self.variables | variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        assert process.stdin is not None
        with process.stdin:
            process.stdin.write(stdin.encode())
        job = Job(command, process, log)
        self.callback(job.kill)
        return job
