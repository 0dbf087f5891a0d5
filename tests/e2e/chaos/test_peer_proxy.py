"""The proxy between members cuts, delays and resets connections, in one direction at a time."""

from __future__ import annotations

import contextlib
import gc
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from time import monotonic

import pytest

from tests.support.chaos.cluster import Ports
from tests.support.members.peer_proxy import PeerProxy, apart, between
from tests.support.members.servers import wait_until
from tests.support.members.socket_owner import _inode_from_netlink, _inode_from_proc, socket_owner

ANSWER_SECONDS_MAX = 60.0
SILENCE_SECONDS = 0.3


class Echo(threading.Thread):
    """Echoes all data on any number of connections; closes a connection after `bye`."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.received = b""

    def run(self) -> None:
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection:
            try:
                while piece := connection.recv(4096):
                    self.received += piece
                    if piece == b"bye":
                        return
                    connection.sendall(piece)
            except OSError:
                return

    def stop(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.join(ANSWER_SECONDS_MAX)


@pytest.fixture
def echo() -> Iterator[Echo]:
    echo = Echo()
    echo.start()
    yield echo
    echo.stop()


@pytest.fixture
def port() -> int:
    return Ports().take()


@pytest.fixture
def proxy(echo: Echo, port: int) -> Iterator[PeerProxy]:
    """A proxy in which this process is member `a`, which connects to `b`, the echo server."""
    proxy = PeerProxy(lambda: {"a": os.getpid()})
    proxy.open("b", port, echo.port)
    yield proxy
    proxy.close()


@pytest.fixture
def connection(proxy: PeerProxy, port: int) -> Iterator[socket.socket]:
    with socket.create_connection(("127.0.0.1", port), ANSWER_SECONDS_MAX) as connection:
        connection.sendall(b"hello")
        assert received(connection, 5) == b"hello"
        yield connection


def received(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        piece = connection.recv(count - len(data))
        if not piece:
            break
        data += piece
    return data


def assert_silent(connection: socket.socket) -> None:
    connection.settimeout(SILENCE_SECONDS)
    with pytest.raises(TimeoutError):
        connection.recv(1)
    connection.settimeout(ANSWER_SECONDS_MAX)


def test_peer_proxy_identifies_the_connecting_member(
    proxy: PeerProxy, connection: socket.socket
) -> None:
    assert proxy.links() == [("a", "b")]


def test_peer_proxy_holds_a_request_during_a_partition_and_delivers_it_afterwards(
    proxy: PeerProxy, connection: socket.socket, echo: Echo
) -> None:
    proxy.cut([("a", "b")])
    connection.sendall(b"later")
    assert_silent(connection)
    assert echo.received == b"hello"
    proxy.heal()
    assert received(connection, 5) == b"later"


def test_peer_proxy_holds_a_response_during_a_partition_and_delivers_it_afterwards(
    proxy: PeerProxy, connection: socket.socket, echo: Echo
) -> None:
    proxy.cut([("b", "a")])
    connection.sendall(b"heard")
    assert_silent(connection)
    wait_until(lambda: echo.received == b"hello" + b"heard", ANSWER_SECONDS_MAX, "it arrives")
    proxy.heal()
    assert received(connection, 5) == b"heard"


def test_peer_proxy_reports_a_closed_connection_only_after_the_partition_ends(
    proxy: PeerProxy, connection: socket.socket, echo: Echo
) -> None:
    proxy.cut([("b", "a")])
    connection.sendall(b"bye")
    assert_silent(connection)
    wait_until(lambda: echo.received == b"hello" + b"bye", ANSWER_SECONDS_MAX, "it arrives")
    proxy.heal()
    assert connection.recv(1) == b""


def test_connection_reset_by_the_peer_proxy_is_seen_by_the_client(
    proxy: PeerProxy, connection: socket.socket
) -> None:
    proxy.reset(["b"])
    with contextlib.suppress(ConnectionResetError):
        assert connection.recv(1) == b""
    wait_until(lambda: proxy.links() == [], ANSWER_SECONDS_MAX, "the link is gone")


def test_closed_peer_proxy_leaves_no_connection_open_that_was_just_arriving(
    echo: Echo, port: int
) -> None:
    """A leaked socket fails whichever test is running when it is collected."""
    for _ in range(50):
        with contextlib.closing(PeerProxy(lambda: {"a": os.getpid()})) as proxy:
            proxy.open("b", port, echo.port)
            arriving = socket.create_connection(("127.0.0.1", port), ANSWER_SECONDS_MAX)
        with arriving, contextlib.suppress(ConnectionResetError):
            assert arriving.recv(1) == b""
    gc.collect()


def test_peer_proxy_delivers_data_on_a_delayed_network_path(
    proxy: PeerProxy, connection: socket.socket
) -> None:
    proxy.slow([("a", "b")], 2 * SILENCE_SECONDS)
    sent = monotonic()
    connection.sendall(b"slow")
    assert received(connection, 4) == b"slow"
    assert monotonic() - sent >= 2 * SILENCE_SECONDS


def test_peer_proxy_rejects_processes_that_are_not_members(
    proxy: PeerProxy, port: int, echo: Echo
) -> None:
    """Such a connection belongs to no path, so it could never be cut."""
    dial = f"""
import socket
with socket.create_connection(("127.0.0.1", {port}), 60) as stranger:
    try:
        stranger.sendall(b"let me in")
        print(stranger.recv(1) == b"")
    except ConnectionError:
        print(True)
"""
    output = subprocess.run([sys.executable, "-c", dial], capture_output=True, check=True)
    assert output.stdout == b"True\n"
    assert echo.received == b""


def test_partition_helpers_list_the_directed_network_paths_between_groups() -> None:
    assert between("a", "ab") == [("a", "b")]
    assert sorted(apart("a", "b", "c")) == [
        ("a", "b"), ("a", "c"), ("b", "a"), ("b", "c"), ("c", "a"), ("c", "b"),
    ]  # fmt: skip


@pytest.mark.parametrize("find", [_inode_from_netlink, _inode_from_proc])
def test_socket_owner_is_found_through_netlink_and_through_proc(
    find: Callable[[int, int], int], echo: Echo
) -> None:
    with socket.create_connection(("127.0.0.1", echo.port)) as connection:
        port = connection.getsockname()[1]
        found = find(port, echo.port)
        assert found == os.fstat(connection.fileno()).st_ino
        assert socket_owner(port, echo.port, {"me": os.getpid()}) == "me"
    assert find(1, 2) == 0
