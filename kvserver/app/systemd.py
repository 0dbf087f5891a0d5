"""Notifies systemd that the member is ready (sd_notify(3)), if it is started by systemd."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping

from kvserver.observability.logs import Logger

SOCKET_VARIABLE = "NOTIFY_SOCKET"
READY = b"READY=1"


def notify_ready(environment: Mapping[str, str], log: Logger) -> None:
    """Send the readiness message that a unit with Type=notify waits for (spec/config.md §7)."""
    address = environment.get(SOCKET_VARIABLE, "")
    if not address:
        return
    if address.startswith("@"):  # a socket in Linux's abstract namespace
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
            notifier.sendto(READY, address)
    except OSError as error:
        log.error("failed to notify systemd for readiness", error=os.strerror(error.errno or 0))
