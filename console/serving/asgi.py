"""The console's ASGI application: Django for HTTP, Channels for websockets."""

import os

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "console.settings")
django.setup(set_prefix=False)

from channels.routing import ProtocolTypeRouter, URLRouter  # noqa: E402
from channels.sessions import CookieMiddleware  # noqa: E402
from django.urls import path  # noqa: E402

from console.pages.maintenance.consumer import JobConsumer  # noqa: E402
from console.pages.overview.consumer import OverviewConsumer  # noqa: E402
from console.pages.transfer.consumer import KeyJobConsumer  # noqa: E402
from console.pages.watch.consumer import WatchConsumer  # noqa: E402
from console.serving.base_path import BasePath  # noqa: E402
from console.serving.handler import Handler  # noqa: E402
from console.web.live import NoSuchSocket  # noqa: E402

sockets = [
    path("ws/c/<slug:cluster>/overview", OverviewConsumer.as_asgi()),
    path("ws/c/<slug:cluster>/jobs/<int:job>", JobConsumer.as_asgi()),
    path("ws/c/<slug:cluster>/keys/jobs/<int:job>", KeyJobConsumer.as_asgi()),
    path("ws/c/<slug:cluster>/watch", WatchConsumer.as_asgi()),
    path("<path:anything>", NoSuchSocket.as_asgi()),
]

application = BasePath(
    ProtocolTypeRouter({"http": Handler(), "websocket": CookieMiddleware(URLRouter(sockets))})
)
