"""Creates listening TCP sockets, and measures the undelivered output of a connection.

The address to listen on is chosen as in etcd:

- A host name with several addresses gets one socket, and IPv4 is preferred. The reason is that a
  machine without IPv6 often still has `::1 localhost` in /etc/hosts, but can't listen on `::1`.
- `0.0.0.0` and `::` both mean all IPv4 and IPv6 addresses."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import socket
import sys
import termios
from contextlib import suppress

from kvserver.platform import system

ANY_ADDRESS = "::"
KEEPALIVE_IDLE_SECONDS = 30
KEEPALIVE_INTERVAL_SECONDS = 15
KEEPALIVE_PROBES = 9
_ANY_HOSTS = frozenset(("", "0.0.0.0", ANY_ADDRESS))
_NO_IPV6 = frozenset((errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL))


async def address_to_listen_at(host: str) -> str:
    """Return the IP address to bind for the `host` of a listen URL. Raises `OSError` if `host`
    can't be resolved."""
    loop = asyncio.get_running_loop()
    if host in _ANY_HOSTS:
        return ANY_ADDRESS
    resolved = await loop.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    other_addresses = []
    for family, *_, socket_address in resolved:
        address = str(socket_address[0])
        if family == socket.AF_INET:
            return address
        other_addresses.append(address)
    return other_addresses[0]


async def bound_socket(host: str, port: int, *, reuse_port: bool = False) -> socket.socket:
    """Return a bound socket for a listener. Raises `OSError` if `host` can't be resolved or the
    address can't be bound."""
    address = await address_to_listen_at(host)
    if address != ANY_ADDRESS:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        return _bind(family, address, port, reuse_port)
    try:
        return _bind(socket.AF_INET6, ANY_ADDRESS, port, reuse_port)
    except OSError as error:
        if error.errno not in _NO_IPV6:
            raise
        return _bind(socket.AF_INET, "0.0.0.0", port, reuse_port)


def undelivered_bytes(transport: asyncio.Transport) -> int:
    """Return the number of bytes that were written to `transport` but haven't reached the client.

    The kernel's send buffer is included if the system reports its size. That buffer can hold
    megabytes, so a slow client would otherwise seem to make no progress."""
    size = transport.get_write_buffer_size()
    connected = transport.get_extra_info("socket")
    if connected is not None:
        with suppress(OSError, ValueError):  # not supported, or closed
            queued = fcntl.ioctl(connected.fileno(), termios.TIOCOUTQ, bytes(4))
            size += int.from_bytes(queued, sys.byteorder)
    return size


def _bind(family: int, address: str, port: int, reuse_port: bool) -> socket.socket:
    # Pass IPPROTO_TCP, because only then does asyncio set TCP_NODELAY, as uvloop does.
    bound = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if reuse_port:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            takes_ipv6_only = int(address != ANY_ADDRESS)
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, takes_ipv6_only)
        _enable_keepalive(bound)
        bound.bind((address, port))
        bound.setblocking(False)
    except BaseException:
        bound.close()
        raise
    return bound


def _enable_keepalive(listener: socket.socket) -> None:
    """Make the system probe idle connections, which inherit these options from their listener
    (spec/wire-api.md §3.3). Then a firewall doesn't forget them, and those of vanished clients end.

    `TCP_USER_TIMEOUT` isn't set, because it would also disconnect a client that doesn't read."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    listener.setsockopt(socket.IPPROTO_TCP, system.TCP_KEEPALIVE_IDLE, KEEPALIVE_IDLE_SECONDS)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_SECONDS)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
