"""Resolves the host names in URLs, to find out whether two URLs refer to the same address.

The lookups block, so they are only done when a member starts for the first time or is restored.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Iterable
from urllib.parse import urlsplit

Resolve = Callable[[str], str]
"""Returns the first address of a host name, or "" if it has none."""


def resolve_host(name: str) -> str:
    """Return the first address of a host name, or "" if the lookup fails."""
    try:
        results = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError:
        return ""
    if not results:
        return ""
    _, _, _, _, socket_address = results[0]
    return str(socket_address[0])


def resolved_url(url: str, resolve: Resolve) -> str:
    """Replace the host name in a URL with its address, if it has one. `localhost` isn't resolved,
    because other members can't reach it."""
    parts = urlsplit(url)
    host = parts.hostname or ""
    if parts.scheme.startswith("unix") or host in ("", "localhost") or is_address(host):
        return url
    address = resolve(host)
    if not address:
        return url
    url_host = f"[{address}]" if ":" in address else address
    return f"{parts.scheme}://{url_host}:{parts.port}"


def is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def local_host(urls: Iterable[str]) -> str:
    """Return the first host in `urls` that is an IP address and neither loopback nor unspecified,
    or "". As in etcd, names are not resolved."""
    for url in urls:
        host = urlsplit(url).hostname or ""
        if is_address(host):
            address = ipaddress.ip_address(host)
            if not (address.is_loopback or address.is_unspecified):
                return host
    return ""


def is_on_network(url: str) -> bool:
    """Whether other machines can connect to a server that listens at `url`."""
    if not url.startswith("http"):
        return False
    host = urlsplit(url).hostname or ""
    try:
        return not ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host != "localhost"
