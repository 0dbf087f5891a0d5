"""WebSocket connections to the console."""

from __future__ import annotations

from importlib import import_module

from asgiref.sync import sync_to_async
from channels.testing import WebsocketCommunicator
from django.conf import settings
from django.contrib.auth import BACKEND_SESSION_KEY, HASH_SESSION_KEY, SESSION_KEY

from console.domain.roles import Role
from console.models import Account, Cluster
from console.serving.application import create_application
from tests.console.support.accounts import make_account
from tests.support.members.servers import ServerProcess

PATH = "/ws/c/one/overview"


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
    assert message["type"] == "websocket.close"
    return message["code"]
