"""Members as real processes: etcd or Keydeck, on free ports.

A `ServerProcess` keeps its data directory and ports, so that it can be killed and started again on
the same state. A test waits until the member answers a linearizable read, never for a fixed time.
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
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc

from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto import rpc_pb2_grpc as services
from kvserver.testing.ports import free_port
from tests.support.etcd_binaries import REPOSITORY, EtcdRelease, etcd_release, release_at

ETCD = "etcd"
KEYDECK = "keydeck"
KEYDECK_COMMAND = tuple(
    shlex.split(os.environ.get("KEYDECK_COMMAND", "")) or (sys.executable, "-m", "kvserver")
)
"""The command that runs a Keydeck member. The environment variable can replace it, for example with
a profiler."""
READY_SECONDS_MAX = 120.0
STOP_SECONDS_MAX = 60.0
REQUEST_SECONDS_MAX = 30.0
"""Timeout of requests to a running member. Only a hanging test reaches these timeouts."""
POLL_SECONDS = 0.01
START_ATTEMPTS_MAX = 3
STOPPED = -signal.SIGTERM
"""The exit status of a member, etcd or Keydeck, that was stopped by SIGTERM."""


class ServerFailed(AssertionError):
    """The server exited or never became ready. The message contains the end of its log."""


def wait_until(
    condition: Callable[[], object],
    seconds_max: float,
    what: str,
    poll_seconds: float = POLL_SECONDS,
) -> None:
    """Poll `condition` until it is true. On timeout, raise an AssertionError that mentions
    `what`."""
    deadline = time.monotonic() + seconds_max
    pause = threading.Event()
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {seconds_max} s: {what}")
        pause.wait(poll_seconds)


@dataclass
class ServerProcess:
    """One etcd or Keydeck member as a child process. etcd's flags are appended to `command`."""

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
    tls: Mapping[str, Any] = field(default_factory=dict)
    """The `tls_` arguments of `ClientConfig`, if the member requires TLS."""
    process: subprocess.Popen[bytes] | None = None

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
        client, peer = self.client_url, self.peer_url
        return [
            *self.command,
            f"--name={self.name}",
            f"--data-dir={self.data_dir}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster={self.initial_cluster or f'{self.name}={peer}'}",
            *self.flags,
        ]

    def spawn(self) -> None:
        """Start the process without waiting for it to be ready."""
        assert self.process is None or self.process.poll() is not None, "already running"
        self.client_port = self.client_port or free_port()
        self.peer_port = self.peer_port or free_port()
        self.data_dir.parent.mkdir(parents=True, exist_ok=True)
        environment = {**os.environ, **self.environment}
        environment["PYTHONPATH"] = str(REPOSITORY)
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self.arguments(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                cwd=self.data_dir.parent,
            )

    def start(self) -> None:
        """Start the process and wait until it answers a linearizable read."""
        fresh_ports = not self.client_port
        for attempt in range(START_ATTEMPTS_MAX):
            self.spawn()
            try:
                self.wait_ready()
                return
            except ServerFailed:
                taken = "address already in use" in self.log().lower()
                if not (fresh_ports and taken) or attempt == START_ATTEMPTS_MAX - 1:
                    raise
                self.client_port = self.peer_port = 0

    def wait_ready(self, seconds_max: float = READY_SECONDS_MAX) -> None:
        def ready() -> bool:
            if self.process is None or self.process.poll() is not None:
                raise ServerFailed(self._failure_message("ended before it was ready"))
            return self.answers()

        try:
            wait_until(ready, seconds_max, "the member answers")
        except ServerFailed:
            raise
        except AssertionError:
            self.kill()
            raise ServerFailed(self._failure_message("was not ready in time")) from None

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
        return http.client.HTTPSConnection(
            self.host, self.client_port, timeout=REQUEST_SECONDS_MAX, context=context
        )

    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def terminate(self, seconds_max: float = STOP_SECONDS_MAX) -> int:
        """Send SIGTERM and wait; returns the exit status, -9 if it had to be killed."""
        if self.process is None:
            return 0
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
        return self.wait_exit(seconds_max)

    def wait_exit(self, seconds_max: float) -> int:
        assert self.process is not None
        try:
            return self.process.wait(seconds_max)
        except subprocess.TimeoutExpired:
            return self.kill()

    def kill(self) -> int:
        """Send SIGKILL and wait."""
        assert self.process is not None
        if self.process.poll() is None:
            self.process.kill()
        return self.process.wait(STOP_SECONDS_MAX)

    def log(self, bytes_max: int = 6000) -> str:
        try:
            data = self.log_path.read_bytes()
        except FileNotFoundError:
            return ""
        return data[-bytes_max:].decode(errors="replace")

    def cpu_seconds(self) -> float:
        """Processor time that the member has used, in user and kernel mode."""
        return cpu_seconds(Path(f"/proc/{self.pid}/stat"))

    def main_thread_cpu_seconds(self) -> float:
        """CPU time that the member's main thread has used. This thread runs Keydeck's event
        loop."""
        return cpu_seconds(Path(f"/proc/{self.pid}/task/{self.pid}/stat"))

    def memory_bytes(self) -> dict[str, int]:
        """VmRSS, RssAnon and RssFile of the process, in bytes."""
        found: dict[str, int] = {}
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            name, _, rest = line.partition(":")
            if name in {"VmRSS", "RssAnon", "RssFile"}:
                found[name] = int(rest.split()[0]) * 1024
        return found

    def _failure_message(self, what: str) -> str:
        return f"{self.command[0]} {what}\n--- end of {self.log_path.name} ---\n{self.log()}"


def cpu_seconds(stat: Path) -> float:
    # The command name may contain spaces, so fields are counted from its closing parenthesis.
    fields = stat.read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def etcd_server(release: EtcdRelease, data_dir: Path, **options: object) -> ServerProcess:
    """Create an etcd member that logs only warnings and errors. It is not started."""
    extra = tuple(options.pop("flags", ()))  # type: ignore[arg-type]
    flags = ("--logger=zap", "--log-level=warn", "--log-outputs=stderr", *extra)
    return ServerProcess([str(release.etcd)], data_dir, flags=flags, **options)  # type: ignore[arg-type]


def kinds(*older: str) -> list[str]:
    """Return the kinds of server that a test runs against: the `older` etcd releases (such as
    "3.4"), the reference etcd, and Keydeck."""
    return [*(f"{ETCD}-{line}" for line in older), ETCD, KEYDECK]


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
        if server.process is not None:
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
