"""Ports for tests: each is given to only one test and process (kvserver/testing/ports.py)."""

from __future__ import annotations

import socket
import subprocess
import sys

from kvserver.platform.system import ephemeral_ports
from kvserver.testing.ports import free_ports, is_free, range_for_servers
from tests.support.programs.etcd_binaries import REPOSITORY

COUNT = 150
ASK = f"""
from kvserver.testing.ports import free_port
print(*(free_port() for _ in range({COUNT})))
"""


def test_concurrent_processes_get_different_ports() -> None:
    asking = [
        subprocess.Popen([sys.executable, "-c", ASK], stdout=subprocess.PIPE, cwd=REPOSITORY)
        for _ in range(2)
    ]
    allocated = [*free_ports(COUNT)]
    for process in asking:
        output, _ = process.communicate(timeout=60)
        assert process.returncode == 0
        allocated += map(int, output.split())
    assert len(set(allocated)) == 3 * COUNT


def test_port_allocation_skips_a_port_in_use() -> None:
    (port,) = free_ports(1)
    assert is_free(port)
    with socket.create_server(("127.0.0.1", port)):
        assert not is_free(port)
    assert is_free(port)


def test_allocated_ports_are_outside_the_ephemeral_range() -> None:
    """An outgoing connection could otherwise take the port of a member while it restarts."""
    ports = range_for_servers()
    if len(ports) < 50_000:  # this system uses nearly all ports for outgoing connections
        assert not set(ports) & set(ephemeral_ports())
    assert set(free_ports(3)) < set(ports)
