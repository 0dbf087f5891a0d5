"""Tests that `test_namespaces.py` runs inside namespaces: the network, and chaos rounds over it.

To see that a datagram was lost, send another one on a working path: datagrams on one path arrive in
order.
"""

from __future__ import annotations

import ctypes
import os
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from itertools import permutations
from pathlib import Path

import pytest

from tests.e2e.chaos.scripts import at, play
from tests.support.chaos.cluster import chaos_cluster
from tests.support.chaos.faults import (
    DropIncoming,
    DropOutgoing,
    Isolate,
    Resets,
    SlowNetwork,
    Unplug,
)
from tests.support.chaos.namespaces import Namespaces
from tests.support.chaos.rounds import Rounds
from tests.support.members.servers import wait_until
from tests.support.tiers import missing

PORT = 7000
SECONDS_MAX = 20.0
TRY_SECONDS = 0.1
CLONE_NEWNET = 0x40000000
FULL = bytes(1400)


def socket_in(name: str, kind: socket.SocketKind) -> socket.socket:
    """Create a socket in a network namespace. A socket belongs to the namespace of its creating
    thread."""
    sockets: list[socket.socket] = []

    def make() -> None:
        namespace = os.open(f"/run/netns/{name}", os.O_RDONLY)
        try:
            assert ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET) == 0
        finally:
            os.close(namespace)
        sockets.append(socket.socket(socket.AF_INET, kind))

    thread = threading.Thread(target=make)
    thread.start()
    thread.join()
    sockets[0].settimeout(SECONDS_MAX)
    return sockets[0]


class Hosts:
    """Hosts `a`, `b` and `c` on one network, each with a datagram socket."""

    def __init__(self) -> None:
        self.network = Namespaces()
        self.addresses = {name: self.network.add(name)[0] for name in "abc"}
        self.sockets = {name: socket_in(name, socket.SOCK_DGRAM) for name in "abc"}
        for name, endpoint in self.sockets.items():
            endpoint.bind((self.addresses[name], PORT))
        for path in permutations("abc", 2):
            self.wait_for(*path)

    def wait_for(self, sender: str, receiver: str) -> set[bytes]:
        """Send datagrams until one arrives, because a bridge port needs time to open. Returns all
        that arrived."""
        wanted, received = 0, set[bytes]()

        def has_arrived() -> bool:
            nonlocal wanted
            wanted += 1
            self.send(sender, receiver, b"%d" % wanted)
            self.sockets[receiver].settimeout(TRY_SECONDS)
            with suppress(TimeoutError):
                while b"%d" % wanted not in received:
                    received.add(self.receive(receiver))
            return b"%d" % wanted in received

        wait_until(has_arrived, SECONDS_MAX, f"{sender} reaches {receiver}")
        self.sockets[receiver].settimeout(SECONDS_MAX)
        return received

    def send(self, sender: str, receiver: str, data: bytes) -> None:
        self.sockets[sender].sendto(data, (self.addresses[receiver], PORT))

    def receive(self, name: str) -> bytes:
        return self.sockets[name].recv(4096)

    def close(self) -> None:
        for endpoint in self.sockets.values():
            endpoint.close()
        self.network.close()


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    hosts = Hosts()
    yield hosts
    hosts.close()


def test_cut_network_path_drops_packets_in_one_direction_only(hosts: Hosts) -> None:
    hosts.network.cut([("a", "b")])
    hosts.send("a", "b", b"lost")
    hosts.send("b", "a", b"the other way")
    hosts.send("a", "c", b"somebody else")
    assert (hosts.receive("a"), hosts.receive("c")) == (b"the other way", b"somebody else")
    hosts.network.heal()
    hosts.send("a", "b", b"found")
    assert hosts.receive("b") == b"found"


def test_unplugged_host_neither_sends_nor_receives(hosts: Hosts) -> None:
    hosts.network.unplug(["a"])
    hosts.send("b", "a", b"lost")
    hosts.send("a", "b", b"lost")
    hosts.send("b", "c", b"the others")
    assert hosts.receive("c") == b"the others"
    hosts.network.heal()
    for sender, receiver in ("ab", "ba"):
        assert b"lost" not in hosts.wait_for(sender, receiver)


def test_datagram_on_a_slow_path_arrives_after_one_on_a_normal_path(hosts: Hosts) -> None:
    hosts.network.slow([("a", "b")], SECONDS_MAX)
    for data in (*[FULL] * 10, b"late"):  # a rate limit admits the first packets at once
        hosts.send("a", "b", data)
    hosts.send("a", "c", b"over c")
    hosts.send("c", "b", hosts.receive("c"))
    received = FULL
    while received == FULL:
        received = hosts.receive("b")
    assert received == b"over c"
    hosts.network.heal()
    hosts.send("a", "b", b"now")
    while hosts.receive("b") != b"now":
        pass


def test_injected_tcp_reset_breaks_connections_at_both_ends(hosts: Hosts) -> None:
    if not hosts.network.can_reset():
        missing("`ss --kill`", "use a kernel with CONFIG_INET_DIAG_DESTROY")
    with (
        socket_in("b", socket.SOCK_STREAM) as listener,
        socket_in("a", socket.SOCK_STREAM) as client,
    ):
        listener.bind((hosts.addresses["b"], PORT))
        listener.listen()
        client.connect((hosts.addresses["b"], PORT))
        accepted, _ = listener.accept()
        with accepted:
            hosts.network.reset(["a"])
            for endpoint in (client, accepted):
                endpoint.settimeout(SECONDS_MAX)
                with pytest.raises(ConnectionError):
                    endpoint.recv(1)


def test_removing_a_host_deletes_its_network_namespace(hosts: Hosts) -> None:
    hosts.network.forget("c")
    hosts.network.heal()
    assert not Path("/run/netns/c").exists()


def test_chaos_rounds_pass_on_a_network_that_loses_packets(tmp_path: Path) -> None:
    plans = [
        [at(0.1, Isolate("leader"), 0.9), at(0.3, SlowNetwork("follower"), 1.0)],
        [at(0.1, Unplug("leader"), 0.9), at(1.0, DropOutgoing("leader"), 1.6)],
        [at(0.1, DropIncoming("leader"), 0.7), at(0.2, Resets("one"), 0.2)],
    ]
    with chaos_cluster(tmp_path, 3, in_namespaces=True) as cluster:
        rounds = Rounds(cluster, seed=4)
        for number, plan in enumerate(plans):
            result = play(rounds, tmp_path, *plan, number=number)
            assert not result.violations, "\n".join(result.violations)
            assert result.operations > 60
