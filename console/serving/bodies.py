"""Limits the size of request bodies, and keeps them in files instead of daphne's buffers.

A body's limit depends on the session: a visitor who isn't signed in may only send a small form. A
body that is too large is read to its end and discarded, so that the browser can receive the error.
"""

from __future__ import annotations

import asyncio
import io
import logging
from dataclasses import dataclass
from typing import IO, Any

from channels.db import database_sync_to_async
from daphne.http_protocol import WebRequest
from django.conf import settings

from console.domain.roles import Role
from console.pages.transfer.forms import FILE_BYTES_MAX
from console.web.live import account_of, admit

MIB = 2**20
ANONYMOUS_BYTES_MAX = 64 * 1024
"""The maximum body size without a session; enough for the sign-in and theme forms."""

UPLOADS = "/maintenance/snapshots/upload"
FORM_BYTES = 64 * 1024
"""The bytes allowed for an upload form's other fields, on top of the file size limit."""

UPLOADS_AT_ONCE = 2
"""All request bodies in progress together may be as large as this many maximum-size uploads."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Refusal:
    status: int
    reason: bytes
    text: str


FULL = Refusal(503, b"Service Unavailable", "Too many large files are being sent. Try again later.")


def bytes_max(path: str, session_key: str | None) -> int:
    """The maximum size of a body for this session and path."""
    if account_of(session_key) is None:
        return ANONYMOUS_BYTES_MAX
    if path.endswith(UPLOADS):
        cluster = path.removesuffix(UPLOADS).rpartition("/")[2]
        refusal, _ = admit(session_key, cluster, Role.OPERATOR)
        if refusal is None:
            return settings.UPLOAD_BYTES_MAX + FORM_BYTES
    return FILE_BYTES_MAX + FORM_BYTES  # an import is the largest other form


class Discarded(io.RawIOBase):
    def write(self, data: Any) -> int:
        return len(data)

    def seek(self, offset: int, whence: int = 0) -> int:
        return 0


class BodyRequest(WebRequest):
    """An HTTP request whose body is kept in a file instead of in memory."""

    all_held_bytes = 0
    """The size of the bodies of all requests that are not finished."""

    held_bytes = 0
    bytes_max: int | None = None
    """The size limit of this request's body. None until the request's session has been looked
    up."""

    refusal: Refusal | None = None
    content: Any
    kept_body: IO[bytes] | None = None
    _limit_task: asyncio.Task[None] | None = None

    def __init__(self, *args: Any) -> None:
        # Django parses forms. Twisted would do so too, in memory and on the event loop.
        super().__init__(*args, parsePOSTFormSubmission=False)

    def gotLength(self, length: int | None) -> None:
        super().gotLength(length)
        if length == 0:
            return
        self.notifyFinish().addBoth(lambda _: self._release())
        if length is not None and length <= ANONYMOUS_BYTES_MAX:
            self.bytes_max = ANONYMOUS_BYTES_MAX
            return
        path = self.channel._path.partition(b"?")[0].decode("latin-1")
        key = self.received_cookies.get(settings.SESSION_COOKIE_NAME.encode(), b"")
        reading = self.channel._networkProducer
        reading.pauseProducing()
        self._limit_task = asyncio.ensure_future(
            self._find_limit(path, key.decode("latin-1"), reading)
        )

    async def _find_limit(self, path: str, session_key: str, reading: Any) -> None:
        find = database_sync_to_async(bytes_max, thread_sensitive=False)
        found = ANONYMOUS_BYTES_MAX
        try:
            found = await find(path, session_key)
        except Exception:
            log.exception("the session of a large request could not be looked up")
        if self.kept_body is None:  # a short body may be complete before reading pauses
            self.bytes_max = found
            self._check()
        reading.resumeProducing()

    def handleContentChunk(self, data: bytes) -> None:
        if self.refusal is None:
            self.held_bytes += len(data)
            BodyRequest.all_held_bytes += len(data)
            self._check()
        super().handleContentChunk(data)

    def _check(self) -> None:
        if self.refusal or self.bytes_max is None:
            return
        if self.held_bytes > self.bytes_max:
            self._refuse(_too_large(self.bytes_max))
        elif self.held_bytes <= ANONYMOUS_BYTES_MAX:
            return  # uploads must not block signing in and other small forms
        elif BodyRequest.all_held_bytes > UPLOADS_AT_ONCE * (settings.UPLOAD_BYTES_MAX + MIB):
            self._refuse(FULL)

    def _refuse(self, refusal: Refusal) -> None:
        self.refusal = refusal
        self.content.close()
        self.content = Discarded()
        self._release()

    def _release(self) -> None:
        BodyRequest.all_held_bytes -= self.held_bytes
        self.held_bytes = 0

    def requestReceived(self, command: bytes, path: bytes, version: bytes) -> None:
        """Postpone the request until its connection calls `start`."""
        self._request_line = command, path, version

    def start(self) -> None:
        super().requestReceived(*self._request_line)

    def process(self) -> None:
        if self.refusal:
            self.basic_error(self.refusal.status, self.refusal.reason, self.refusal.text)
            return
        self.kept_body, self.content = self.content, io.BytesIO()
        if self.requestHeaders.hasHeader(b"Upgrade"):
            # A websocket has no body, and its request never finishes.
            self.kept_body.close()
            self._release()
        super().process()


def _too_large(limit: int) -> Refusal:
    if limit == ANONYMOUS_BYTES_MAX:
        text = f"At most {limit // 1024} KiB can be sent without signing in."
    else:
        text = f"At most {limit // MIB} MiB can be sent here."
    return Refusal(413, b"Content Too Large", text)
