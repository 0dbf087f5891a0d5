"""Runs etcdctl on a reference and on Keydeck and compares the output.

Values that always differ are replaced by their names before: endpoints, IDs of members, clusters
and leases, terms, sizes, durations, and the client's log lines on stderr.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import grpc
from click.testing import CliRunner

from kvserver.proto import rpc_pb2 as rpc
from kvserver.tools.kvctl.main import run_kvctl
from tests.support import grpc_stubs as services
from tests.support.members.servers import PROGRAMS, ServerProcess, wait_for_output
from tests.support.programs.advice import without_advice

COMMAND_SECONDS_MAX = 120
"""Timeout that only a hanging test reaches."""
VARIABLES = {
    "ETCDCTL_API": "3",
    # The default timeout of five seconds is too short on a busy machine.
    "ETCDCTL_COMMAND_TIMEOUT": "60s",
    "ETCDCTL_DIAL_TIMEOUT": "60s",
}
_NUMBERED = re.compile(r'("(?:cluster_id|member_id|raft_term|raftTerm|raftIndex|raftAppliedIndex'
                       r'|leader|dbSize|dbSizeInUse|ClusterID|MemberID|RaftTerm|Leader|DBSize'
                       r'|DBSizeInUse|RaftIndex|RaftAppliedIndex)"\s*:\s*)\d+')  # fmt: skip
_REPLACEMENTS = (
    (_NUMBERED, r"\1N"),
    (re.compile(r"\b\d+(\.\d+)? ([kMG]?B)\b"), "SIZE"),
    (re.compile(r"\b\d+(\.\d+)?(ns|µs|ms|s)\b(?!\))"), "TIME"),
    (re.compile(r"\b\d+%"), "N%"),
    (re.compile(r"remaining\(\d+s\)"), "remaining(Ns)"),
    (re.compile(r'("ttl":)\d+'), r"\1N"),
    (re.compile(r'("TTL"\s*:\s*)\d+'), r"\1N"),
    (re.compile(r'("[vV]ersion"\s*:\s*)"[^"]*"'), r'\1"V"'),
    (
        re.compile(r"[-─]{4,}|(?<=[|│]) {2,}| {2,}(?=[|│])"),
        " ",
    ),  # a table's width depends on its IDs
    (re.compile(r"/[0-9a-f]{10,16}\b"), "/LEASE"),
    (re.compile(r'("ID"\s*:\s*)\d{10,}'), r"\1ID"),  # ID of a new lease or member
    (re.compile(r"\blease [0-9a-f]{16}\b"), "lease LEASE"),
    (re.compile(r"\b(Member|cluster) {2,}"), r"\1 "),  # IDs of 15 digits are padded to 16
    # Protobuf's text format has one space or two, depending on how etcdctl was built.
    (re.compile(r"\b(memberID:\d+) {2}(?=alarm:)"), r"\1 "),
)
_LOG_LINE = re.compile(r'^(\{"level":.*\}|\d{4}-\d\d-\d\d.*)$\n?', re.MULTILINE)


def _without_order(text: str) -> str:
    """Sort the lines of a member list. They are ordered by ID, and IDs differ between the two
    servers."""
    text = re.sub(
        r'(ETCD_INITIAL_CLUSTER=")([^"]*)"',
        lambda found: found.group(1) + ",".join(sorted(found.group(2).split(","))) + '"',
        text,
    )
    lines = text.splitlines(keepends=True)
    return "".join(sorted(lines) if all("started, " in line for line in lines) else lines)


@dataclass(slots=True)
class Answer:
    """Exit status and output of a command, in comparable form."""

    status: int
    stdout: str
    stderr: str


@dataclass
class Ctl:
    """One etcdctl binary, used with one member."""

    binary: Path
    server: ServerProcess
    names: dict[str, str] = field(default_factory=dict)
    """Maps server-specific text (IDs, endpoints) to placeholders that are equal for both
    servers."""
    captured: dict[str, str] = field(default_factory=dict)
    """Values taken from earlier output, available to later commands as `{name}`."""

    def __post_init__(self) -> None:
        with grpc.insecure_channel(self.server.endpoint) as channel:
            stub = services.ClusterStub(channel)
            header = stub.MemberList(rpc.MemberListRequest(), timeout=60).header
        for number, name in ((header.member_id, "MEMBER"), (header.cluster_id, "CLUSTER")):
            self.names[f"{number:x}"] = name
            self.names[str(number)] = name
        self.names[self.server.endpoint] = "ENDPOINT"
        self.names[f"127.0.0.1:{self.server.peer_port}"] = "PEER"

    @property
    def program(self) -> Sequence[str]:
        return [str(self.binary)]

    def arguments(self, command: str) -> list[str]:
        endpoints = f"--endpoints={self.server.endpoint}"
        return [endpoints, *shlex.split(command.format_map(self.captured))]

    def popen(self, command: str, **options: object) -> subprocess.Popen[bytes]:
        arguments = [*self.program, *self.arguments(command)]
        environment = os.environ | VARIABLES
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(arguments, env=environment, **pipes, **options)  # type: ignore[call-overload,no-any-return]

    def run(self, command: str, stdin: bytes = b"") -> Answer:
        process = self.popen(command)
        try:
            stdout, stderr = process.communicate(stdin, timeout=COMMAND_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()
            raise AssertionError(
                f"etcdctl {command}: did not end within {COMMAND_SECONDS_MAX} s"
            ) from None
        return Answer(process.returncode, self.normalize(stdout), self.normalize(stderr))

    def capture(self, name: str, pattern: str, command: str) -> Answer:
        """Run a command and store a hexadecimal ID of its output as `{name}`."""
        process = self.popen(command)
        stdout, stderr = process.communicate(timeout=COMMAND_SECONDS_MAX)
        found = re.search(pattern, stdout.decode())
        assert found, f"etcdctl {command}: {stdout!r} {stderr!r}"
        self.captured[name] = found.group(1)
        self.names[found.group(1)] = self.names[str(int(found.group(1), 16))] = name.upper()
        return Answer(process.returncode, self.normalize(stdout), self.normalize(stderr))

    def until(self, command: str, wanted: str, stdin: bytes = b"") -> Answer:
        """Run a command that doesn't end, and interrupt it once it has printed `wanted`."""
        process = self.popen(command)
        try:
            assert process.stdin is not None
            process.stdin.write(stdin)
            process.stdin.flush()
            seen = wait_for_output(process, wanted.encode(), COMMAND_SECONDS_MAX)
        finally:
            status = self.interrupt(process)
        return Answer(status, self.normalize(seen), "")

    def interrupt(self, process: subprocess.Popen[bytes]) -> int:
        if process.poll() is None:
            process.send_signal(signal.SIGINT)
        try:
            process.wait(COMMAND_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        for pipe in (process.stdin, process.stdout, process.stderr):
            if pipe is not None:
                pipe.close()
        return process.returncode

    def normalize(self, output: bytes) -> str:
        text = output.decode(errors="backslashreplace")
        text = without_advice(_LOG_LINE.sub("", text))
        for specific in sorted(self.names, key=len, reverse=True):
            text = re.sub(
                rf"(?<![0-9a-f]){re.escape(specific)}(?![0-9a-f])", self.names[specific], text
            )
        for pattern, replacement in _REPLACEMENTS:
            text = pattern.sub(replacement, text)
        return _without_order(text)


class Kvctl(Ctl):
    """Runs `kvctl` instead of etcdctl. For speed, commands run in this process unless they run
    until interrupted or start another program."""

    def __init__(self, server: ServerProcess) -> None:
        super().__init__(Path("kvctl"), server, {"kvctl": "etcdctl"})

    @property
    def program(self) -> Sequence[str]:
        return [str(PROGRAMS / "kvctl")]

    def run(self, command: str, stdin: bytes = b"") -> Answer:
        if "lock" in command:
            return super().run(command, stdin)
        with CliRunner(env=VARIABLES).isolation(stdin) as (stdout, stderr, _):
            status = run_kvctl(self.arguments(command))
            sys.stdout.flush()
            sys.stderr.flush()
        return Answer(status, self.normalize(stdout.getvalue()), self.normalize(stderr.getvalue()))


@dataclass
class Twins:
    """Runs the same commands against two members and asserts that the results are equal."""

    reference: Ctl
    subject: Ctl

    @property
    def both(self) -> tuple[Ctl, Ctl]:
        return (self.reference, self.subject)

    def run(self, *commands: str, stdin: bytes = b"") -> list[Answer]:
        """Run each command on both members; returns the outputs, which are equal."""
        answers = []
        for command in commands:
            expected, actual = (ctl.run(command, stdin) for ctl in self.both)
            assert expected == actual, _difference(command, expected, actual)
            answers.append(expected)
        return answers

    def capture(self, name: str, pattern: str, command: str) -> None:
        expected, actual = (ctl.capture(name, pattern, command) for ctl in self.both)
        assert expected == actual, _difference(command, expected, actual)

    def call(self, **values: str) -> None:
        """Set the value of `{name}` for later commands on both sides."""
        for ctl in self.both:
            ctl.captured.update(values)

    def until(self, command: str, wanted: str, stdin: bytes = b"") -> Answer:
        expected, actual = (ctl.until(command, wanted, stdin) for ctl in self.both)
        assert expected == actual, _difference(command, expected, actual)
        return expected

    def revision(self) -> int:
        """The current revision, equal on both members."""
        answer = self.run("get no-such-key -w json")[0]
        found = re.search(r'"revision":(\d+)', answer.stdout)
        assert found
        return int(found.group(1))


def _difference(command: str, expected: Answer, actual: Answer) -> str:
    return f"etcdctl {command}\n  reference: {expected}\n  subject:   {actual}"


def outputs(answers: Sequence[Answer]) -> list[str]:
    return [answer.stdout for answer in answers]


KVCTL = "kvctl"
