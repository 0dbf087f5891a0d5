"""A member at its limit of file descriptors."""

from __future__ import annotations

import os
import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from kvserver.platform.process_limits import RESERVED_DESCRIPTORS, raise_open_files_limit
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.ports import free_port
from kvserver.transport.http2.frames import PREFACE
from tests.support import grpc_stubs as services
from tests.support.access.certificates import Authority
from tests.support.members.clusters import cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, ServerProcess, running, wait_until

SECONDS_MAX = 60
FILES_MAX = 400
LIMITED = ("sh", "-c", f'ulimit -n {FILES_MAX} && exec "$@"', "sh", *KEYDECK_COMMAND)
HALF_A_HELLO = b"\x16\x03\x01\x02\x00\x01"


@contextmanager
def member(directory: Path, *flags: str) -> Iterator[ServerProcess]:
    """Run a member that serves its clients over TLS."""
    raise_open_files_limit()
    authority = Authority()
    cert, key = authority.issue("member", "127.0.0.1").write(directory, "member")
    flags = (f"--cert-file={cert}", f"--key-file={key}", *flags)
    server = ServerProcess(
        LIMITED, directory / "data", flags=flags, tls={"tls_ca": authority.certificate}
    )
    with running(server):
        yield server


def connect(stack: ExitStack, port: int, data: bytes = b"") -> socket.socket:
    client = stack.enter_context(socket.create_connection(("127.0.0.1", port), SECONDS_MAX))
    with suppress(ConnectionError):
        client.sendall(data)
    return client


def put(server: ServerProcess) -> None:
    with server.channel([("grpc.use_local_subchannel_pool", 1)]) as channel:
        services.KVStub(channel).Put(rpc.PutRequest(key=b"k"), timeout=SECONDS_MAX)


def test_stalled_connections_leave_file_descriptors_for_other_clients_and_files(
    tmp_path: Path,
) -> None:
    metrics = free_port()
    flag = f"--listen-metrics-urls=http://127.0.0.1:{metrics}"
    with member(tmp_path, flag) as server, ExitStack() as stack:
        for data in (b"", HALF_A_HELLO):
            for _ in range(FILES_MAX):
                connect(stack, server.client_port, data)
            put(server)
        for port in (server.peer_port, metrics):
            for data in (b"", b"GET / HT", PREFACE):
                for _ in range(FILES_MAX // 4):
                    connect(stack, port, data)
                client = connect(stack, port, b"GET /nothing HTTP/1.1\r\nHost: x\r\n\r\n")
                assert client.recv(12) == b"HTTP/1.1 404"
        assert len(os.listdir(f"/proc/{server.pid}/fd")) < FILES_MAX - RESERVED_DESCRIPTORS // 2


def test_member_accepts_connections_again_after_running_out_of_file_descriptors(
    tmp_path: Path,
) -> None:
    with member(tmp_path) as server:
        used = len(os.listdir(f"/proc/{server.pid}/fd"))
        resource.prlimit(server.pid, resource.RLIMIT_NOFILE, (used + 10, FILES_MAX))
        with ExitStack() as stack:
            clients = [connect(stack, server.client_port) for _ in range(50)]
            with suppress(ConnectionResetError):
                assert clients[-1].recv(1) == b""
        wait_until(server.answers, SECONDS_MAX, "the member accepts connections")
        put(server)


def test_calls_forwarded_to_the_leader_do_not_exhaust_the_file_descriptors(tmp_path: Path) -> None:
    with cluster_of(tmp_path, LIMITED, LIMITED) as cluster:
        _, (follower,) = cluster.roles()
        request = rpc.LeaseTimeToLiveRequest(ID=1)
        ask = follower.lease.LeaseTimeToLive
        calls = [ask.future(request, timeout=SECONDS_MAX) for _ in range(FILES_MAX)]
        used = []

        def are_answered() -> bool:
            used.append(len(os.listdir(f"/proc/{follower.process.pid}/fd")))
            return all(call.done() for call in calls)

        wait_until(are_answered, SECONDS_MAX, "all calls end")
        assert max(used) < RESERVED_DESCRIPTORS // 2
