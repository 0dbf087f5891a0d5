"""The base class and the access checks for WebSockets that keep a page up to date.

A socket needs a signed-in account with a role on the cluster. Its Origin header must also be
trusted, so that other websites can't connect with the user's cookie. Access is rechecked every
second and before each message, so a session gets no more data once it has lost its access.

If access is denied, the socket is accepted and then closed with code 4401 (not signed in) or 4403
(not allowed). Refusing the handshake would look like a network error, and the browser would retry
forever."""

from __future__ import annotations

import asyncio
import logging
from io import BytesIO
from typing import Any, ClassVar
from urllib.parse import urlsplit

from channels.db import database_sync_to_async
from channels.generic.websocket import AsyncWebsocketConsumer
from django.conf import settings
from django.contrib.auth import get_user
from django.contrib.sessions.backends.db import SessionStore
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpRequest
from django.http.request import split_domain_port, validate_host
from django.utils import timezone

from console.cluster_api.personal_credentials import recall
from console.domain.roles import Role
from console.models import Account, Cluster
from console.web.middleware import zone_of

# The WebSocket library can't send codes from 1001 to 2999, so the console defines its own. The
# browser reconnects after codes from 4500 on.
CLOSE_SIGN_IN = 4401
CLOSE_FORBIDDEN = 4403
CLOSE_FAILED = 4500
RECHECK_SECONDS = 1.0

log = logging.getLogger(__name__)


class LiveConsumer(AsyncWebsocketConsumer):
    """The base class of WebSockets that update a cluster's page. Subclasses implement `run`."""

    needs: ClassVar[Role] = Role.VIEWER
    cluster: Cluster

    async def connect(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []
        await self.accept()
        if not is_trusted_origin(self.scope):
            await self.close(CLOSE_FORBIDDEN)
            return
        if not await self._check_access():
            return
        timezone.activate(zone_of(self.scope["cookies"]))  # the tasks inherit it
        self.start_task(self.run())
        self.start_task(self._recheck_access())

    def start_task(self, work: Any) -> None:
        """Run the coroutine `work` until the socket is closed."""
        self._tasks.append(asyncio.create_task(self._close_on_error(work)))

    async def disconnect(self, code: int) -> None:
        for task in self._tasks:
            task.cancel()

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        """Ignore messages from the browser."""

    async def run(self) -> None:
        raise NotImplementedError

    async def send(self, *args: Any, **options: Any) -> None:
        if await self._check_access():
            await super().send(*args, **options)

    async def _recheck_access(self) -> None:
        while True:
            await asyncio.sleep(RECHECK_SECONDS)
            if not await self._check_access():
                return

    async def _close_on_error(self, work: Any) -> None:
        """Await `work`, and close the socket if it fails. The browser then reconnects."""
        try:
            await work
        except Exception:
            # Log the error here, because asyncio won't log it once `disconnect` cancels the task.
            log.exception("%s failed", self.scope["path"])
            await self.close(CLOSE_FAILED)

    @property
    def session_key(self) -> str | None:
        return self.scope["cookies"].get(settings.SESSION_COOKIE_NAME)

    def as_request(self, account: Account) -> HttpRequest:
        """Describe the handshake as a request of `account`, for the audit log."""
        request = ASGIRequest({**self.scope, "method": "GET"}, BytesIO())
        request.user = account
        request.cluster = self.cluster  # type: ignore[attr-defined]
        return request

    async def _check_access(self) -> bool:
        """Return whether the session has access. If it hasn't, close the socket."""
        slug = self.scope["url_route"]["kwargs"]["cluster"]
        refusal, cluster = await database_sync_to_async(admit)(self.session_key, slug, self.needs)
        if cluster is None:
            await self.close(refusal)
            return False
        self.cluster = cluster
        return True


class NoSuchSocket(AsyncWebsocketConsumer):
    """Closes a WebSocket that was opened for an unknown URL."""

    async def connect(self) -> None:
        await self.accept()
        await self.close(CLOSE_FORBIDDEN)


def admit(session_key: str | None, slug: str, needs: Role) -> tuple[int | None, Cluster | None]:
    """Check that a session has the role `needs` on the cluster `slug`. Return (None, cluster), or
    (WebSocket close code, None)."""
    account = account_of(session_key)
    if account is None or account.must_change_password:
        return CLOSE_SIGN_IN, None
    cluster = Cluster.objects.filter(slug=slug).first()
    role = account.role_on(cluster) if cluster else None
    if role is None or role < needs:
        return CLOSE_FORBIDDEN, None
    if cluster is not None and cluster.asks_sign_in:
        cluster.credentials = recall(SessionStore(session_key), cluster)
        if cluster.credentials is None:
            return CLOSE_SIGN_IN, None
    return None, cluster


def account_of(session_key: str | None) -> Account | None:
    """Return the account that is signed in to the session `session_key`, or None if it isn't
    valid."""
    if not session_key:
        return None
    request = HttpRequest()
    request.session = SessionStore(session_key)
    account = get_user(request)
    return account if isinstance(account, Account) else None


def is_trusted_origin(scope: dict[str, Any]) -> bool:
    """Whether the page that opened the WebSocket came from this host. Browsers always send the
    origin."""
    headers = {name: value.decode("latin-1") for name, value in scope["headers"]}
    origin = headers.get(b"origin", "")
    if origin in settings.CSRF_TRUSTED_ORIGINS:
        return True
    host = urlsplit(origin).netloc
    domain, _ = split_domain_port(host)
    is_allowed = validate_host(domain, settings.ALLOWED_HOSTS)
    return bool(host) and host == headers.get(b"host") and is_allowed
