"""A plain HTTP request and its response, the same over HTTP/1.1 and HTTP/2."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import parse_qs

from kvserver.transport.remote import Remote

BROWSER_HEADERS = ("origin", "sec-fetch-site")
"""A browser adds at least one of these to every POST and WebSocket. Scripts can't remove them."""
BROWSER_REFUSAL = (
    "a web page can't use a client certificate; other clients must omit the headers Origin and "
    "Sec-Fetch-Site"
)
TEXT_HEADERS = {"Content-Type": "text/plain; charset=utf-8", "X-Content-Type-Options": "nosniff"}
JSON_HEADERS = {"Content-Type": "application/json"}
BODILESS = frozenset((204, 304))
"""The HTTP statuses whose responses have no body."""
QUERY_BYTES_MAX = 1024
QUERY_FIELDS_MAX = 16


class HttpError(Exception):
    """An error that is sent as an HTTP status and a line of text."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class HttpRequest(NamedTuple):
    method: str
    path: str
    """The path, not percent-decoded."""
    query: str
    headers: Mapping[str, str]
    """Values by lower-case name. Repeated headers are joined with commas."""
    body: bytes
    remote: Remote
    chunks: AsyncIterator[bytes] | None = None
    """The body of a streamed request; `body` is then empty."""

    def parameters(self) -> dict[str, list[str]]:
        """Parse the query string into lists of values by name.

        Raises `HttpError` if the query is too long or has too many parameters. The limits exist
        because a parsed query takes much more memory than its text."""
        if len(self.query) > QUERY_BYTES_MAX or self.query.count("&") >= QUERY_FIELDS_MAX:
            raise HttpError(
                414,
                f"the query must have at most {QUERY_BYTES_MAX} bytes "
                f"and {QUERY_FIELDS_MAX} parameters",
            )
        return parse_qs(self.query, keep_blank_values=True)


WritePiece = Callable[[bytes], bool]


@dataclass(frozen=True, slots=True)
class HttpResponse:
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | AsyncIterator[bytes] = b""
    """The body. An iterator is streamed, and is closed when the client disconnects."""
    on_streaming: Callable[[WritePiece], None] | None = None
    """An optional callback that speeds up streamed HTTP/1.1 responses. The server passes it a
    function that writes a chunk directly to the socket. If that function returns False, the chunk
    wasn't written and must be yielded by `body`."""


def text_response(status: int, line: str, **headers: str) -> HttpResponse:
    return HttpResponse(status, TEXT_HEADERS | headers, f"{line}\n".encode())


NOT_FOUND = text_response(404, "404 page not found")


def response_headers(response: HttpResponse, head_only: bool) -> list[tuple[str, str]]:
    """Return the response's headers with lower-case names, adding date and content-length if
    needed. `head_only` is whether the request's method is HEAD."""
    headers = [(name.lower(), str(value)) for name, value in response.headers.items()]
    names = {name for name, _ in headers}
    if "date" not in names:
        from email.utils import formatdate  # imported late, because the import is slow

        headers.append(("date", formatdate(usegmt=True)))
    body = response.body
    is_length_unknown = head_only and not body  # the handler may omit the body for HEAD
    needs_length = "content-length" not in names and response.status not in BODILESS
    if isinstance(body, bytes) and needs_length and not is_length_unknown:
        headers.append(("content-length", str(len(body))))
    return [(name, _one_line(value)) for name, value in headers]


def _one_line(value: str) -> str:
    """Remove line breaks from a header value, to prevent header injection."""
    return value.replace("\r", " ").replace("\n", " ")


async def close_body(body: bytes | AsyncIterator[bytes]) -> None:
    close = getattr(body, "aclose", None)
    if close is not None:
        await close()


async def close_body_after(sending: Awaitable[None], body: AsyncIterator[bytes]) -> None:
    """Await `sending`, and then close `body`, even after an error. Compiled modules can't do this
    themselves, because there an `await` in a `finally` block leaks the pending exception."""
    try:
        await sending
    finally:
        await close_body(body)
