"""Routes the client port's HTTP requests to the JSON gateway or to endpoints such as /health."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from urllib.parse import unquote

from kvserver.http.access_control import HttpAccessControl
from kvserver.http.canonical_path import canonical_path, redirect_to_canonical_path
from kvserver.http.gateway.gateway import Gateway
from kvserver.transport import HttpRequest, HttpResponse

PREFIX = "/v3/"
OLD_PREFIX = "/v3beta/"
"""The JSON gateway's path prefix in etcd 3.3 (spec/wire-api.md §4.6)."""


class ClientApp:
    """Routes the client port's HTTP requests. `gateway` is None if --enable-grpc-gateway is off.
    `plain` handles all paths outside the gateway, such as /health."""

    def __init__(
        self,
        access_control: HttpAccessControl,
        gateway: Gateway | None,
        plain: Callable[[HttpRequest], Awaitable[HttpResponse]],
    ) -> None:
        self._access_control = access_control
        self._gateway = gateway
        self._plain = plain

    def wants_body_stream(self, method: str, path: str) -> bool:
        """Whether the request must be handled before its whole body has arrived.

        This is true for streaming RPCs, because their body may never end. It is also true if such a
        request will only get a redirect, as for `//v3/watch`."""
        gateway = self._gateway
        if gateway is None or method != "POST":
            return False
        return gateway.wants_body_stream(_normalized_path(canonical_path(path)))

    def websocket_refusal(self, request: HttpRequest) -> HttpResponse | None:
        """Return an error response if a WebSocket handshake must be rejected, otherwise None. Only
        paths of the JSON gateway accept WebSockets, with the same access checks as for a POST."""
        path = _normalized_path(request.path)
        if self._gateway is None or not path.startswith(PREFIX):
            return HttpResponse(404, body=b"404 page not found\n")
        refusal = self._access_control.refusal(request)
        if refusal is not None:
            return refusal
        return self._access_control.caller_refusal(request)

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        refusal = self._access_control.refusal(request)
        if refusal is not None:
            return refusal
        response = await self._answer(request)
        cors = self._access_control.cors_headers(request)
        return replace(response, headers={**cors, **response.headers})

    async def _answer(self, request: HttpRequest) -> HttpResponse:
        if request.method == "OPTIONS":
            return HttpResponse(200)
        redirect = redirect_to_canonical_path(request)
        if redirect is not None:
            return redirect
        path = _normalized_path(request.path)
        if self._gateway is None or not path.startswith(PREFIX):
            return await self._plain(request)
        refusal = self._access_control.caller_refusal(request)
        if refusal is not None:
            return refusal
        return await self._gateway.answer(path, request)


def _normalized_path(path: str) -> str:
    """Decode the percent escapes in a path, and replace /v3beta/ with /v3/."""
    path = unquote(path)
    if path.startswith(OLD_PREFIX):
        return PREFIX + path[len(OLD_PREFIX) :]
    return path
