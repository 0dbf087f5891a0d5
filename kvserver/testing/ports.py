"""Allocates free ports for test servers. No two processes on a machine get the same port.

Letting the kernel choose a port isn't safe. While the server isn't running, another process or an
outgoing connection could take that port. So this module hands out ports in sequence, from outside
the range that the kernel uses for outgoing connections. The position in the sequence is stored in a
file that all test processes of this user share."""

from __future__ import annotations

import fcntl
import os
import random
import socket
import tempfile
from pathlib import Path

from kvserver.platform import system

FIRST = 10_240
"""The lowest port that is allocated. System services may take lower ports at any time."""
PORT_COUNT_MIN = 2_000
PORT_MAX = 65_535


def free_port() -> int:
    return free_ports(1)[0]


def free_ports(count: int) -> list[int]:
    """Allocate ports of 127.0.0.1 that are not in use and not allocated to another process. Raises
    OSError if too few ports are free."""
    ports = range_for_servers()
    position_path = Path(tempfile.gettempdir()) / f"keydeck-test-ports-{os.getuid()}"
    allocated: list[int] = []
    with open(position_path, "a+", opener=_open_private) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        written = file.read().strip()
        position = int(written) if written.isdigit() else random.SystemRandom().randrange(PORT_MAX)
        for _ in ports:
            if len(allocated) == count:
                break
            position = (position + 1) % len(ports)
            if is_free(ports[position]):
                allocated.append(ports[position])
        file.truncate(0)
        file.write(str(position))
        file.flush()
    if len(allocated) < count:
        raise OSError(f"The ports from {ports[0]} to {ports[-1]} are all in use.")
    return allocated


def _open_private(path: str, flags: int) -> int:
    """Open a file without following a symbolic link, which another user could have created."""
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def range_for_servers() -> range:
    """Return the ports below the range that the kernel uses for outgoing connections. If there are
    too few, return the ports above that range, or as a last resort all ports from `FIRST` on."""
    outgoing = system.ephemeral_ports()
    for ports in (range(FIRST, outgoing.start), range(max(outgoing.stop, FIRST), PORT_MAX + 1)):
        if len(ports) >= PORT_COUNT_MIN:
            return ports
    return range(FIRST, PORT_MAX + 1)


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        # Servers set this option too. It ignores closing connections of an earlier server.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
