"""WebSockets through the real web server."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed

from kvserver.client import Put
from tests.console.support.admin_session import AdminSession
from tests.console.support.serving import SECONDS_MAX, console_for
from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.integration


def test_large_events_fit_in_a_message_and_a_larger_message_closes_the_socket(
    server: ServerProcess, tmp_path: Path
) -> None:
    value = random.Random(1).randbytes(25_000)
    with (
        console_for([server], tmp_path) as console,
        AdminSession(console) as session,
        session.watch("/large/") as socket,
        server.client() as client,
    ):
        client.txn(then=[Put(f"/large/{number}", value) for number in range(10)])
        while "/large/9" not in socket.recv(SECONDS_MAX):
            socket.send('{"ack": 1}')
        client.delete("/large/", prefix=True)
        with pytest.raises(ConnectionClosed):
            socket.send([" " * 2**20, " "])
            socket.recv(SECONDS_MAX)
