"""Redirects to canonical paths, as Go's HTTP server sends them: a base URL that ends with a slash
gives clients paths such as `//v3/kv/range`.
"""

from __future__ import annotations

import posixpath
from urllib.parse import quote

from kvserver.transport import HttpRequest, HttpResponse

_UNQUOTED = "/%:@!$&'()*+,;=~"


def canonical_path(path: str) -> str:
    """Without empty, `.` and `..` segments; a slash at the end stays."""
    if "//" not in path and "/." not in path:
        return path
    clean = posixpath.normpath("/" + path.lstrip("/"))
    return clean + "/" if path.endswith("/") and clean != "/" else clean


def redirect_to_canonical_path(request: HttpRequest) -> HttpResponse | None:
    """None if the path is canonical. Clients repeat the method and the body for status 307."""
    path = canonical_path(request.path)
    if path == request.path:
        return None
    # Quoted, because browsers take `/\host` for the address of another host.
    target = quote(path, safe=_UNQUOTED, encoding="latin-1", errors="replace")
    return HttpResponse(307, {"Location": f"{target}?{request.query}" if request.query else target})
