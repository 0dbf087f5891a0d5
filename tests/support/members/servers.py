"""Members as real processes: etcd or Keydeck, on free ports.

`ServerProcess` adds clients and measurements to the harness of `kvserver.testing`. A test waits
until the member answers a linearizable read, never for a fixed time.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import selectors
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.process import POLL_SECONDS, MemberProcess, polls
from tests.support import grpc_stubs as services
from tests.support import logged_exceptions
from tests.support.members.forked import can_fork, fork_member
from tests.support.programs.etcd_binaries import OLD_ETCD, EtcdRelease, etcd_release, release_at

ETCD = "etcd"
KEYDECK = "keydeck"
PROGRAMS = Path(os.environ.get("KEYDECK_PROGRAMS") or Path(sys.executable).parent)
"""The directory with the `kvserver`, `kvctl`, `kvutl` and `keydeck` that tests start. Those of
`.venv` run the checkout's sources; the slower tiers use a compiled wheel (`installation.py`)."""
KEYDECK_COMMAND = tuple(
    shlex.split(os.environ.get("KEYDECK_COMMAND", "")) or [str(PROGRAMS / "kvserver")]
)
"""The command that runs a Keydeck member. The environment variable can replace it, for example with
a profiler."""
REQUEST_SECONDS_MAX = 30.0
"""Timeout of requests to a running member. Only a hanging test reaches it."""
STOPPED = -signal.SIGTERM
"""The exit status of a member, etcd or Keydeck, that was stopped by SIGTERM."""


def wait_until(
    condition: Callable[[], object],
    seconds_max: float,
    what: str,
    poll_seconds: float = POLL_SECONDS,
) -> None:
    """Poll `condition` until it is true. On timeout, raise an AssertionError that mentions
    `what`."""
    for _ in polls(seconds_max, poll_seconds):
        if condition():
            return
    raise AssertionError(f"not within {seconds_max} s: {what}")


def freeze(pid: int) -> None:
    """Suspend a child process, and wait until all its threads have stopped. On a busy machine, etcd
    can still answer a request after SIGSTOP was sent."""
    os.kill(pid, signal.SIGSTOP)
    os.waitpid(pid, os.WUNTRACED)


@dataclass
class ServerProcess(MemberProcess):
    """One etcd or Keydeck member, with clients for it."""

    tls: Mapping[str, Any] = field(default_factory=dict)
    """The `tls_` arguments of `ClientConfig`, if the member requires TLS."""

    @property
    def endpoint(self) -> str:
        return f"{self.host}:{self.client_port}"

    @property
    def client_url(self) -> str:
        return f"{'https' if self.tls else 'http'}://{self.endpoint}"

    @property
    def client_endpoint(self) -> Endpoint:
        """The client URL as an `Endpoint` for `kvserver.client`."""
        return Endpoint.parse(self.client_url)

    @property
    def is_keydeck(self) -> bool:
        return tuple(self.command) == KEYDECK_COMMAND

    def spawn(self) -> None:
        super().spawn()
        assert self.process is not None
        logged_exceptions.follow(self.process, self.log_path, self._log_start)

    def _create_process(self, directory: Path, log_descriptor: int):
        if tuple(self.command) == (str(PROGRAMS / "kvserver"),) and can_fork(self.variables()):
            return fork_member(self.arguments(), self.variables(), directory, log_descriptor)
        return super()._create_process(directory, log_descriptor)

    def answers(self) -> bool:
        """Whether a linearizable read succeeds. `/health` would be false during an alarm."""
        try:
            socket.create_connection((self.host, self.client_port), timeout=5).close()
        except OSError:
            return False
        with self.channel() as channel:
            try:
                services.KVStub(channel).Range(rpc.RangeRequest(key=b"health"), timeout=5)
            except grpc.RpcError:
                return False
        return True

    def http_get(self, path: str) -> str:
        return self.http_answer(path)[1]

    def http_answer(self, path: str) -> tuple[int, str]:
        """Send a GET request and return the status and body of the response."""
        connection = self._http_connection()
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def client(self) -> Client:
        return Client(ClientConfig((self.client_endpoint,), **self.tls))

    def channel(self, options: Sequence[tuple[str, object]] = ()) -> grpc.Channel:
        if not self.tls:
            return grpc.insecure_channel(self.endpoint, options=options)
        if name := self.tls.get("tls_server_name"):
            options = [*options, ("grpc.ssl_target_name_override", name)]
        credentials = grpc.ssl_channel_credentials(
            self.tls["tls_ca"], self.tls.get("tls_key"), self.tls.get("tls_certificate")
        )
        return grpc.secure_channel(self.endpoint, credentials, options=options)

    def _http_connection(self) -> http.client.HTTPConnection:
        if not self.tls:
            return http.client.HTTPConnection(
                self.host, self.client_port, timeout=REQUEST_SECONDS_MAX
            )
        context = ssl.create_default_context(cadata=self.tls["tls_ca"].decode())
        if self.tls.get("tls_certificate"):
            with tempfile.NamedTemporaryFile() as file:
                Path(file.name).write_bytes(self.tls["tls_certificate"] + self.tls["tls_key"])
                context.load_cert_chain(file.name)
        return http.client.HTTPSConnection(
            self.host, self.client_port, timeout=REQUEST_SECONDS_MAX, context=context
        )

    def cpu_seconds(self) -> float:
        """Processor time that the member has used, in user and kernel mode."""
        return cpu_seconds(Path(f"/proc/{self.pid}/stat"))


def cpu_seconds(stat: Path) -> float:
    # The command name may contain spaces, so fields are counted from its closing parenthesis.
    fields = stat.read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def etcd_server(release: EtcdRelease, data_dir: Path, **options: object) -> ServerProcess:
    """Create an etcd member that logs only warnings and errors. It is not started."""
    extra = tuple(options.pop("flags", ()))  # type: ignore[arg-type]
    flags = ("--logger=zap", "--log-level=warn", "--log-outputs=stderr", *extra)
    return ServerProcess([str(release.etcd)], data_dir, flags=flags, **options)  # type: ignore[arg-type]


def kinds(*older: str, etcd: pytest.MarkDecorator = pytest.mark.integration) -> list[object]:
    """Return the kinds of server that a test runs against, as its parameters: the `older` etcd
    releases (such as "3.4"), the reference etcd with the marker `etcd`, and Keydeck."""
    old = (pytest.param(f"{ETCD}-{line}", marks=OLD_ETCD) for line in older)
    return [*old, pytest.param(ETCD, marks=etcd), KEYDECK]


def program(kind: str) -> list[str]:
    """Return the command that starts a server of this kind (see `kinds`)."""
    if kind == KEYDECK:
        return list(KEYDECK_COMMAND)
    release = etcd_release() if kind == ETCD else etcd_release(kind.removeprefix(f"{ETCD}-"))
    return [str(release.etcd)]


def keydeck_server(data_dir: Path, **options: object) -> ServerProcess:
    extra = tuple(options.pop("flags", ()))  # type: ignore[arg-type]
    return ServerProcess(KEYDECK_COMMAND, data_dir, flags=extra, **options)  # type: ignore[arg-type]


def make_subject(data_dir: Path, **options: object) -> ServerProcess:
    """Create the member under test: Keydeck, or the etcd that `KEYDECK_COMPAT_SUBJECT` names. The
    latter checks the tests themselves."""
    path = os.environ.get("KEYDECK_COMPAT_SUBJECT")
    if not path:
        return keydeck_server(data_dir, **options)
    stand_in = release_at(Path(path))
    assert stand_in is not None, f"{path} is not an etcd"
    return etcd_server(stand_in, data_dir, **options)


@contextlib.contextmanager
def running(server: ServerProcess) -> Iterator[ServerProcess]:
    """Run the member until the block ends."""
    try:
        server.start()
        yield server
    finally:
        server.terminate()


def wait_for_output(process: subprocess.Popen[bytes], wanted: bytes, seconds_max: float) -> bytes:
    """Read a child's stdout until `wanted` appears; returns everything read."""
    assert process.stdout is not None
    os.set_blocking(process.stdout.fileno(), False)
    seen = b""
    deadline = time.monotonic() + seconds_max
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        while wanted not in seen:
            left = deadline - time.monotonic()
            if left <= 0:
                raise AssertionError(f"{wanted!r} did not appear in {seen!r}")
            if not selector.select(left):
                continue
            chunk = process.stdout.read()
            if chunk == b"":
                raise AssertionError(f"ended without {wanted!r}: {seen!r}")
            seen += chunk or b""
    return seen


def refusal(process: ServerProcess, *flags: str) -> str:
    """Start a member with more flags, and return the last line that it logs before it fails."""
    usual = process.flags
    process.flags = (*usual, *flags)
    process.spawn()
    assert process.wait_exit(60) == 1
    process.flags = usual
    return process.log().splitlines()[-1]
