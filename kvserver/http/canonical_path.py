"""Redirects HTTP requests for paths such as `//v3/kv/range` to the normalized path."""

from __future__ import annotations

import posixpath
from urllib.parse import quote

from kvserver.transport import HttpRequest, HttpResponse

_UNQUOTED = "/%:@!$&'()*+,;=~"


def canonical_path(path: str) -> str:
    """Remove empty, `.` and `..` segments from a path, keeping a trailing slash."""
    if "//" not in path and "/." not in path:
        return path
    clean = posixpath.normpath("/" + path.lstrip("/"))
    if path.endswith("/") and clean != "/":
        return clean + "/"
    return clean


def redirect_to_canonical_path(request: HttpRequest) -> HttpResponse | None:
    """Return a 307 redirect, which keeps method and body, or None if the path is canonical."""
    path = canonical_path(request.path)
    if path == request.path:
        return None
    # Percent-encode the path, because browsers read `/\host` as the address of another host.
    target = quote(path, safe=_UNQUOTED, encoding="latin-1", errors="replace")
    if request.query:
        target += f"?{request.query}"
    return HttpResponse(307, {"Location": target})
