"""WebSocket connections to the console."""

from __future__ import annotations

import html
import json
import re
from importlib import import_module

from asgiref.sync import sync_to_async
from channels.testing import WebsocketCommunicator
from django.conf import settings
from django.contrib.auth import BACKEND_SESSION_KEY, HASH_SESSION_KEY, SESSION_KEY

from console.domain.byte_text import show
from console.domain.history.cursors import Cursor, Position, pack
from console.domain.roles import Role
from console.models import Account, Cluster
from console.serving.application import create_application
from console.web.key_urls import pairs_url
from kvserver.client.key_ranges import prefix_range
from tests.console.support.accounts import make_account
from tests.console.support.pages import revisions
from tests.support.members.servers import ServerProcess

PATH = "/ws/c/one/overview"
CLOSE = "websocket.close"


SECONDS_MAX = 60

application = create_application()


def session_of(account: Account) -> str:
    session = import_module(settings.SESSION_ENGINE).SessionStore()
    session[SESSION_KEY] = str(account.pk)
    session[BACKEND_SESSION_KEY] = "django.contrib.auth.backends.ModelBackend"
    session[HASH_SESSION_KEY] = account.get_session_auth_hash()
    session.save()
    return session.session_key


@sync_to_async
def viewer(server: ServerProcess) -> str:
    """A session whose account may look at the cluster."""
    cluster = Cluster.objects.create(slug="one", name="one", endpoints=server.client_url)
    return session_of(make_account("vera", cluster, Role.VIEWER))


def socket(session: str | None, path: str = PATH, origin: str = "http://testserver"):
    headers = [(b"host", b"testserver"), (b"origin", origin.encode())]
    if session:
        headers.append((b"cookie", f"{settings.SESSION_COOKIE_NAME}={session}".encode()))
    return WebsocketCommunicator(application, path, headers=headers)


async def closed_with(communicator: WebsocketCommunicator) -> int:
    """Return the close code of a socket. It must be accepted first, because a browser would retry a
    refused handshake for ever."""
    accepted, _ = await communicator.connect(timeout=SECONDS_MAX)
    assert accepted
    message = await communicator.receive_output(timeout=SECONDS_MAX)
    while message["type"] == "websocket.send":
        message = await communicator.receive_output(timeout=SECONDS_MAX)
    assert message["type"] == CLOSE
    return message["code"]


class WatchClient:
    """A test client for the watch WebSocket that behaves like the browser."""

    def __init__(self, session: str, *prefixes: bytes, **more: str) -> None:
        pairs = [("prefix", show(prefix)) for prefix in prefixes]
        self._socket = socket(session, pairs_url("/ws/c/one/watch", pairs + list(more.items())))
        self._ranges = [prefix_range(prefix) for prefix in prefixes]
        self.text = ""

    async def open(self, start: int, had: str = "", **extra: object) -> WatchClient:
        """Connect as a page rendered at revision `start`. `had` is the position before a
        reconnect."""
        await self._socket.connect(timeout=SECONDS_MAX)
        page = Position(tuple(Cursor(keys, start) for keys in self._ranges))
        await self.send({"page": had or pack(page)} | extra)
        return self

    @property
    def position(self) -> str:
        return html.unescape(re.search(r'data-position="([^"]*)"', self.text)[1])

    async def send(self, message: dict[str, object]) -> None:
        await self._socket.send_to(json.dumps(message))

    async def frame(self) -> str:
        """Receive and acknowledge the next frame."""
        text = await self._socket.receive_from(timeout=SECONDS_MAX)
        self.text = text + self.text
        await self.send({"ack": 1})
        return text

    async def closed_with(self) -> int:
        while (message := await self._socket.receive_output(timeout=SECONDS_MAX))["type"] != CLOSE:
            self.text = message["text"] + self.text
            await self.send({"ack": 1})
        return message["code"]

    async def until(self, condition) -> None:
        while not condition(self):
            await self.frame()

    @property
    def revisions(self) -> list[int]:
        return revisions(self.text)

    async def close(self) -> None:
        await self._socket.disconnect(timeout=SECONDS_MAX)
