"""WebSockets through the real web server."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed

from console.pages.watch.consumer import MESSAGE_BYTES_MAX
from kvserver.client import Put
from tests.console.support.admin_session import AdminSession
from tests.console.support.serving import SECONDS_MAX, console_for
from tests.support.servers import ServerProcess

pytestmark = pytest.mark.integration


def test_size_limit_of_messages_applies_only_to_the_browser(
    server: ServerProcess, tmp_path: Path
) -> None:
    value = random.Random(1).randbytes(3000)
    with (
        console_for([server], tmp_path) as console,
        AdminSession(console) as session,
        session.watch("/large/") as socket,
        server.client() as client,
    ):
        client.txn(then=[Put(f"/large/{number}", value) for number in range(10)])
        while "/large/9" not in (message := socket.recv(SECONDS_MAX)):
            socket.send('{"ack": 1}')
        assert len(message) > MESSAGE_BYTES_MAX
        client.delete("/large/", prefix=True)
        with pytest.raises(ConnectionClosed):
            socket.send([" " * MESSAGE_BYTES_MAX, " "])
            socket.recv(SECONDS_MAX)
