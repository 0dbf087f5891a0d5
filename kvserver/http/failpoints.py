"""The HTTP endpoint through which tests set failpoints."""

from __future__ import annotations

from kvserver.platform import failpoints
from kvserver.transport import HttpRequest, HttpResponse


async def answer_failpoints(request: HttpRequest) -> HttpResponse:
    status, text = failpoints.handle_request(request.method, request.path, request.body.decode())
    return HttpResponse(status, {"Content-Type": "text/plain; charset=utf-8"}, text.encode())
