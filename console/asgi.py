"""The console's ASGI application: Django for HTTP, Channels for websockets."""

import os
from typing import Any

import django
from django.conf import settings

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "console.settings")
django.setup(set_prefix=False)

from channels.routing import ProtocolTypeRouter, URLRouter  # noqa: E402
from channels.sessions import CookieMiddleware  # noqa: E402
from django.urls import path  # noqa: E402

from console.pages.overview.consumer import OverviewConsumer  # noqa: E402
from console.pages.watch.consumer import WatchConsumer  # noqa: E402
from console.serving.handler import Handler  # noqa: E402
from console.web.live import NoSuchSocket  # noqa: E402


class BasePath:
    """ASGI middleware that serves the console under KEYDECK_BASE_PATH, whether or not the proxy
    strips that path. Afterwards HTTP paths start with it, and WebSocket paths don't.

    The routes of pages include the base path (urls.py), so `reverse` is right in every thread."""

    def __init__(self, application: Any) -> None:
        self._application = application

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        base, path = settings.BASE_PATH, scope["path"]
        if f"{path}/".startswith(f"{base}/"):
            path = path.removeprefix(base) or "/"
        scope["path"] = base + path if scope["type"] == "http" else path
        await self._application(scope, receive, send)


sockets = [
    path("ws/c/<slug:cluster>/overview", OverviewConsumer.as_asgi()),
    path("ws/c/<slug:cluster>/watch", WatchConsumer.as_asgi()),
    path("<path:anything>", NoSuchSocket.as_asgi()),
]

application = BasePath(
    ProtocolTypeRouter({"http": Handler(), "websocket": CookieMiddleware(URLRouter(sockets))})
)
