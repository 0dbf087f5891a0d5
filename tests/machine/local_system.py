"""A machine that needs no root: a directory, a loopback address, and child processes as services.

The member and the backup run the commands of their units. The console and the timer don't run."""

from __future__ import annotations

import io
import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Mapping
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from string import Template

import pytest

from kvserver.backup import open_target, read_catalog
from kvserver.client import Client
from kvserver.machine import services
from kvserver.machine.addresses import CONSOLE_PORT
from kvserver.machine.discovery import root_config
from kvserver.machine.join import invite
from kvserver.machine.machine import CONSOLE_USER_ID, Machine
from kvserver.machine.main import run_keydeck
from kvserver.machine.state import to_json
from kvserver.machine.system import System
from kvserver.testing.watchdog import watchdog
from kvserver.tools.cli.environment_files import parse_variables
from tests.support.members.forked import can_fork, fork_member
from tests.support.members.servers import PROGRAMS, wait_until

KILLED = 128 + signal.SIGKILL


class LocalSystem(System):
    def __init__(self, root: Path, address: str) -> None:
        self.root = root
        self.address = address
        self.machine = Machine(self)
        self.clock_offset_seconds = 0.0
        self.output = io.StringIO()
        self.started: set[str] = set()
        self.cancelled: set[str] = set()
        self.users: dict[str, int] = {}
        self.groups: dict[Path, str] = {}
        """The group of each written file."""
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._killed_at: set[str] | None = None
        for name in ("run", "var/tmp"):
            (root / name).mkdir(parents=True)

    # For tests

    def attempt(self, line: str, stdin: str | io.StringIO = "") -> tuple[int, str]:
        """Run `keydeck` with these arguments, and return its exit code and its output."""
        output = self.output = io.StringIO()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("sys.stdin", io.StringIO(stdin) if isinstance(stdin, str) else stdin)
            with redirect_stdout(output), redirect_stderr(output):
                code = run_keydeck(shlex.split(line), self)
        return code, output.getvalue()

    def keydeck(self, line: str, stdin: str = "") -> str:
        code, output = self.attempt(line, stdin)
        assert code == 0, output
        return output

    def refuses(self, line: str, reason: str, stdin: str = "") -> None:
        """Expect a command to fail before it has changed anything."""
        before = self.fingerprint()
        code, output = self.attempt(line, stdin)
        assert code and reason in output, output
        assert self.fingerprint() == before

    def keydeck_with_kills(self, line: str, stdin: str = "") -> str:
        """Interrupt a command at each operation that it reaches for the first time. Repeat it, or
        run the command that it advises."""
        self._killed_at = set()
        code, output = self.attempt(line, stdin)
        while code == KILLED:
            if advice := re.search(r"Interrupted.*`keydeck (.*)`", output):
                line = advice[1]
            code, output = self.attempt(line, stdin)
        assert code == 0 and len(self._killed_at) > 5, output
        self._killed_at = None
        return output

    def fingerprint(self) -> object:
        settings = {p: p.read_bytes() for p in self.root.glob("etc/**/*") if p.is_file()}
        return settings, sorted(self.machine.data.glob("*")), sorted(self.started)

    def invitation(self) -> str:
        return to_json(invite(self.machine))

    def client(self) -> Client:
        return Client(root_config(self.machine.state.authorities, [self.address]))

    def power_off(self) -> None:
        for unit in list(self.started):
            self._end(unit, signal.SIGKILL)

    def signal(self, unit: str, number: int) -> None:
        self._processes[unit].send_signal(number)

    def _reach(self, operation: str) -> None:
        if self._killed_at is not None and operation not in self._killed_at:
            self._killed_at.add(operation)
            raise SystemExit(KILLED)

    # The interface

    def check(self) -> None:
        pass

    def why_hidden(self, path: Path) -> str:
        return ""

    def now(self) -> float:
        return time.time() + self.clock_offset_seconds

    def run(self, *command: str | Path, variables: Mapping[str, str] | None = None) -> str:
        self._reach(str(command))
        if "try-restart" in command and command[-1] in self.started:
            self.stop(str(command[-1]))
            self.start(str(command[-1]))
        return "Temporary password for admin: secret"

    def set_owner(self, path: Path, user: str, group: str) -> None:
        self._reach(f"write {path.name} while {sorted(self.started)} run")
        self.groups[path] = group

    def owner_id(self, path: Path) -> int:
        return CONSOLE_USER_ID

    def user_id(self, name: str) -> int | None:
        return self.users.get(name)

    def user_name(self, user_id: int) -> str:
        return next((name for name, number in self.users.items() if number == user_id), "")

    def cancel_start(self, *units: str) -> None:
        self.cancelled.update(units)

    def start(self, unit: str) -> None:
        self._reach(f"start {unit}")
        if unit in (services.MEMBER, services.BACKUP) and self.has_exited(unit):
            self._spawn(unit)
        self.started.add(unit)

    def _spawn(self, unit: str) -> None:
        text = (self.root / "etc/systemd/system" / unit).read_text()
        fields = parse_variables(text.replace("/var/", f"{self.root}/var/"))
        variables = dict(pair.split("=") for pair in fields["Environment"].split())
        variables |= self.machine.variables(Path(fields["EnvironmentFile"]).stem)
        program, *arguments = Template(fields["ExecStart"]).substitute(variables).split()
        command = [PROGRAMS / Path(program).name, *arguments]
        variables = os.environ | variables
        with (self.root / f"{unit}.log").open("wb") as log:
            if unit == services.MEMBER and can_fork(variables):
                self._processes[unit] = fork_member(command, variables, Path.cwd(), log.fileno())
            else:
                group = watchdog().process_group
                self._processes[unit] = subprocess.Popen(
                    command, env=variables, stdout=log, stderr=log, process_group=group
                )

    def stop(self, unit: str) -> None:
        self._reach(f"stop {unit}")
        self._end(unit, signal.SIGTERM)

    def _end(self, unit: str, number: int) -> None:
        self.started.discard(unit)
        if process := self._processes.pop(unit, None):
            process.send_signal(number)
            process.wait()

    def is_running(self, unit: str) -> bool:
        return unit in self.started

    is_enabled = is_running

    def is_ready(self, unit: str) -> bool:
        if unit != services.MEMBER:
            return unit in self.started
        return not self.has_exited(unit) and "ready to serve" in self.last_log_lines(unit)

    def has_exited(self, unit: str) -> bool:
        return unit not in self._processes or self._processes[unit].poll() is not None

    def last_log_lines(self, unit: str) -> str:
        return (self.root / f"{unit}.log").read_text()

    def host_name(self) -> str:
        return self.root.name

    def host_names(self) -> list[str]:
        return [f"{self.root.name}.example.com"]

    def addresses(self) -> list[str]:
        return [self.address]

    def address_towards(self, other: str) -> str:
        return self.address

    def is_port_free(self, address: str, port: int) -> bool:
        return port == CONSOLE_PORT or super().is_port_free(address, port)


def members(system: LocalSystem) -> list[str]:
    with system.client() as client:
        listed = client.list_members().members
    return sorted("a learner" if one.isLearner else one.name for one in listed)


def put(system: LocalSystem, value: str) -> int:
    with system.client() as client:
        return client.put("key", value).header.revision


def value(system: LocalSystem) -> str:
    with system.client() as client:
        assert client.auth_status().enabled
        return client.get("key").value.decode()


def wait_for_backup(directory: Path) -> None:
    now = time.time()
    target = open_target(str(directory))
    wait_until(lambda: read_catalog(target).newest().end > now + 1, 120, "the backup", 0.2)
