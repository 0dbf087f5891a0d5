"""URLs that contain long keys. By default, twisted drops the connection without a response if a
request line exceeds 16 KiB."""

from __future__ import annotations

from typing import Any

from django.http import response

URL_BYTES_MAX = 256 * 1024

# Saving a key redirects to its page. Django has no setting for this limit of 16 KiB.
response.MAX_URL_REDIRECT_LENGTH = URL_BYTES_MAX  # type: ignore[attr-defined]

TOO_LONG = (
    b"HTTP/1.1 414 URI Too Long\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This address is longer than %d KiB. Use kvctl or etcdctl for keys with such long names.\n"
) % (URL_BYTES_MAX // 1024)


def allow_long_urls(channel: Any) -> None:
    """Raise the limits of an HTTP/1.1 connection, and answer longer lines with an error."""

    def refuse(line: bytes) -> None:
        # Closing with unread data would reset the connection before the response is read.
        channel.dataReceived = lambda data: None
        channel.transport.write(TOO_LONG)
        channel.setTimeout(1)

    channel.MAX_LENGTH = URL_BYTES_MAX
    channel.totalHeadersSize = 3 * URL_BYTES_MAX  # Referer and HX-Current-URL repeat the URL
    channel.lineLengthExceeded = refuse
