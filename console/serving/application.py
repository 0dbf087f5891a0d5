"""The console's ASGI application: Django for HTTP, Channels for WebSockets."""

import asyncio
import warnings
from typing import Any

from channels.routing import ProtocolTypeRouter, URLRouter
from channels.sessions import CookieMiddleware
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.urls import path

from console.pages.overview.consumer import OverviewConsumer
from console.pages.watch.consumer import WatchConsumer
from console.web.live import NoSuchSocket

VIEWS_MAX = 64
"""The maximum number of views that run at once. Each view needs a database connection, and
PostgreSQL allows 100 connections by default."""


class ViewLimit:
    """ASGI middleware that makes requests wait while `views_max` views run. A view counts until its
    response starts, so that slow downloads don't block other requests."""

    def __init__(self, application: Any, views_max: int) -> None:
        self._application = application
        self._slots = asyncio.Semaphore(views_max)

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        has_responded = False

        async def send_and_release(message: dict[str, Any]) -> None:
            nonlocal has_responded
            if not has_responded:
                has_responded = True
                self._slots.release()
            await send(message)

        await self._slots.acquire()
        try:
            await self._application(scope, receive, send_and_release)
        finally:
            if not has_responded:
                self._slots.release()


class BasePath:
    """ASGI middleware that serves the console under KEYDECK_BASE_PATH, such as /keydeck.

    A proxy may or may not strip that base path, so each request's path is normalised:

    - An HTTP path gets the base path, because the routes in urls.py include it. With such routes,
      Django's `reverse` also returns the right URL in background threads.
    - A WebSocket path loses the base path."""

    def __init__(self, application: Any) -> None:
        self._application = application

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        base = settings.BASE_PATH
        path = scope["path"]
        if f"{path}/".startswith(f"{base}/"):
            path = path.removeprefix(base) or "/"
        scope["path"] = base + path if scope["type"] == "http" else path
        scope["root_path"] = ""  # cleared, because any client can set it with Daphne-Root-Path
        await self._application(scope, receive, send)


def create_application() -> BasePath:
    with warnings.catch_warnings():
        # WhiteNoise finds the files without `collectstatic`, so STATIC_ROOT needn't exist.
        warnings.filterwarnings("ignore", "No directory at")
        pages = ViewLimit(get_asgi_application(), VIEWS_MAX)
    routes = [
        path("ws/c/<slug:cluster>/overview", OverviewConsumer.as_asgi()),
        path("ws/c/<slug:cluster>/watch", WatchConsumer.as_asgi()),
        path("<path:anything>", NoSuchSocket.as_asgi()),
    ]
    sockets = CookieMiddleware(URLRouter(routes))
    return BasePath(ProtocolTypeRouter({"http": pages, "websocket": sockets}))
