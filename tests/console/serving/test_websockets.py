"""WebSockets through the real web server."""

from __future__ import annotations

from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed

from tests.console.support.admin_session import AdminSession
from tests.console.support.serving import SECONDS_MAX, console_for
from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.integration


def test_large_events_fit_in_a_message_and_a_larger_message_closes_the_socket(
    server: ServerProcess, tmp_path: Path
) -> None:
    suffix = b"\xff" * 2000  # each row repeats the escaped key in its links
    with (
        console_for([server], tmp_path) as console,
        AdminSession(console) as session,
        session.watch("/large/") as socket,
        server.client() as client,
    ):
        for number in range(60):
            client.put(b"/large/%d" % number + suffix, b"v")
        while "/large/59" not in socket.recv(SECONDS_MAX):
            socket.send('{"ack": 1}')
        client.delete("/large/", prefix=True)
        with pytest.raises(ConnectionClosed):
            socket.send([" " * 2**20, " "])
            socket.recv(SECONDS_MAX)
