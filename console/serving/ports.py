"""Checks ports before anything starts, so that a conflict gets a clear error message."""

from __future__ import annotations

import errno
import socket


def taken(host: str, port: int) -> bool:
    """Whether another program listens on this address. Raises `OSError` if a server would fail to
    listen there for another reason, for example because the port is privileged."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # Set SO_REUSEADDR as servers do, so that a port in TIME_WAIT counts as free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return True
    return False


def accepts(host: str, port: int) -> bool:
    """Whether a server accepts TCP connections at this address."""
    try:
        with socket.create_connection((host, port), timeout=0.5):
            return True
    except OSError:
        return False
