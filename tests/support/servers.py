"""Real servers for tests: etcd or Keydeck, as a single member or in a cluster.

Every server listens on free ports of 127.0.0.1 and has its own data directory. It is ended through
its own process handle.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.proto import rpc_pb2
from tests.support.etcd_binaries import etcd_release
from tests.support.ports import free_ports

ROOT = Path(__file__).resolve().parents[2]
START_SECONDS_MAX = 90.0
CONNECT_SECONDS_MAX = 5.0
POLL_SECONDS = 0.01

ETCD = "etcd"
KEYDECK = "keydeck"


def kinds(*older: str) -> list[str]:
    """The servers that a test runs against: the `older` etcd releases, such as "3.4", whose
    differences concern it, then the reference, then Keydeck."""
    return [*(f"{ETCD}-{line}" for line in older), ETCD, KEYDECK]


def program(kind: str) -> list[str]:
    if kind == KEYDECK:
        return [sys.executable, "-m", "kvserver"]
    release = etcd_release() if kind == ETCD else etcd_release(kind.removeprefix(f"{ETCD}-"))
    return [str(release.etcd)]


@dataclass(slots=True)
class Server:
    """One running member."""

    name: str
    client_url: str
    peer_url: str
    directory: Path
    command: list[str]
    process: subprocess.Popen[bytes] | None = None
    tls: Mapping[str, bytes] = field(default_factory=dict)
    """For https: the arguments of `ClientConfig` for a connection."""
    log: Path = field(init=False)

    def __post_init__(self) -> None:
        self.log = self.directory / f"{self.name}.log"

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint.parse(self.client_url)

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, cwd=ROOT
            )

    def stop(self) -> None:
        """Send SIGTERM and wait; then SIGKILL if necessary."""
        if self.process is None:
            return
        self.process.terminate()
        try:
            self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self.process = None

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()
        self.process = None

    def client(self) -> Client:
        return Client(ClientConfig((self.endpoint,), **self.tls))

    def wait_until_ready(self) -> None:
        """Wait until the server answers a linearizable read, which needs a leader."""
        deadline = time.monotonic() + START_SECONDS_MAX
        self._wait_until_it_listens(deadline)
        client = self.client()
        read = client.stubs(self.endpoint).kv.Range
        try:
            while True:
                try:
                    read(rpc_pb2.RangeRequest(key=b"?"), timeout=5.0, wait_for_ready=True)
                    return
                except grpc.RpcError as error:
                    self._assert_alive()
                    assert time.monotonic() < deadline, f"{self.name} is not ready: {error}"
        finally:
            client.close()

    def _wait_until_it_listens(self, deadline: float) -> None:
        """Wait for the port. A gRPC channel would wait longer between attempts than a member takes
        to start."""
        pause = threading.Event()
        address = (self.endpoint.host, self.endpoint.port)
        while True:
            try:
                socket.create_connection(address, CONNECT_SECONDS_MAX).close()
                return
            except OSError:
                self._assert_alive()
                assert time.monotonic() < deadline, f"{self.name} does not listen"
            pause.wait(POLL_SECONDS)

    def _assert_alive(self) -> None:
        assert self.process is not None
        code = self.process.poll()
        assert code is None, f"{self.name} ended with {code}:\n{self.log.read_text()[-2000:]}"


def start_cluster(
    kind: str,
    directory: Path,
    size: int = 1,
    flags: Sequence[str] = (),
    tls: Mapping[str, bytes] | None = None,
) -> list[Server]:
    """Start `size` members and wait until all of them respond."""
    scheme = "https" if tls else "http"
    directory.mkdir(parents=True, exist_ok=True)
    ports = free_ports(2 * size)
    names = [f"m{number}" for number in range(size)]
    urls = [
        (f"{scheme}://127.0.0.1:{ports[2 * i]}", f"http://127.0.0.1:{ports[2 * i + 1]}")
        for i in range(size)
    ]
    initial = ",".join(f"{name}={peer}" for name, (_, peer) in zip(names, urls, strict=True))
    servers = [
        Server(name, client, peer, directory, command(kind, name, directory, client, peer, initial))
        for name, (client, peer) in zip(names, urls, strict=True)
    ]
    for server in servers:
        server.command += flags
        server.tls = tls or {}
        server.start()
    try:
        for server in servers:
            server.wait_until_ready()
    except BaseException:
        for server in servers:
            server.stop()
        raise
    return servers


@contextmanager
def running(
    kind: str,
    directory: Path,
    size: int = 1,
    flags: Sequence[str] = (),
    tls: Mapping[str, bytes] | None = None,
) -> Iterator[list[Server]]:
    """A cluster that ends with the `with` block."""
    servers = start_cluster(kind, directory, size, flags, tls)
    try:
        yield servers
    finally:
        for server in servers:
            server.stop()


def command(
    kind: str, name: str, directory: Path, client: str, peer: str, initial: str
) -> list[str]:
    return [
        *program(kind),
        f"--name={name}",
        f"--data-dir={directory / name}",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        f"--initial-cluster={initial}",
    ]
