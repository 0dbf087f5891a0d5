"""Serves the console under KEYDECK_BASE_PATH, whether or not the proxy strips that path.

The routes of pages include the base path (urls.py), so `reverse` is right in every thread.
"""

from __future__ import annotations

from typing import Any

from django.conf import settings


class BasePath:
    """ASGI middleware: HTTP paths start with the base path, and WebSocket paths don't."""

    def __init__(self, application: Any) -> None:
        self._application = application

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        base, path = settings.BASE_PATH, scope["path"]
        if f"{path}/".startswith(f"{base}/"):
            path = path.removeprefix(base) or "/"
        scope["path"] = base + path if scope["type"] == "http" else path
        await self._application(scope, receive, send)
