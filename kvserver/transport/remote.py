"""The client at the other end of a connection."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from kvserver.transport.tls import TlsLayer

_IPV4_IN_IPV6 = "::ffff:"


@dataclass(slots=True)
class Remote:
    """A client's address and TLS identity. `common_name` is from the certificate that was verified
    in this connection's handshake."""

    address: str
    is_tls: bool = False
    common_name: str | None = None
    certificate: Any = None
    """The verified certificate as `SSLSocket.getpeercert` gives it, or None."""
    author: Any = field(default=None, compare=False, repr=False)
    """A cached description of this client, which is recorded as the author of the revisions that it
    writes (author_log.py)."""
    tls: TlsLayer | None = field(default=None, compare=False, repr=False)
    has_user: bool = field(default=False, compare=False)
    """Whether a call on this connection has had a valid token or a user's certificate."""
    request_bytes: int = 0
    """Memory in which HTTP handlers keep parts of this connection's requests."""
    responses: dict[int, int] = field(default_factory=dict, compare=False, repr=False)
    """The bytes that HTTP handlers keep for responses, by the `id` of their owner; see `hold`."""
    grew: Callable[[int], None] = field(default=lambda size: None, compare=False, repr=False)
    """`MemoryLimit.grew` of the connection's server."""

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0]

    def hold(self, owner: object, size: int) -> None:
        """Count `size` bytes of responses for `owner`, instead of its previous size. The owner must
        end with a size of 0."""
        before = self.responses.pop(id(owner), 0)
        if size:
            self.responses[id(owner)] = size
            self.grew(max(size - before, 0))

    def unsent_bytes(self, transport: asyncio.Transport) -> int:
        """Return the size of the output in `transport` and in HTTP handlers."""
        return transport.get_write_buffer_size() + sum(self.responses.values())


def address_of(transport: asyncio.BaseTransport) -> str:
    """Return the remote host:port in etcd's format; empty for a Unix socket."""
    name = transport.get_extra_info("peername")
    if isinstance(name, tuple) and len(name) >= 2:
        return host_and_port(_host(name), name[1])
    return str(name or "")


def host_of(transport: asyncio.BaseTransport) -> str:
    """Return the client's IP address without the port, or "" for a Unix socket."""
    name = transport.get_extra_info("peername")
    return _host(name) if isinstance(name, tuple) and len(name) >= 2 else ""


def host_and_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _host(name: tuple[Any, ...]) -> str:
    """Return the host of a socket address, without the prefix of an IPv4-mapped address."""
    return str(name[0]).removeprefix(_IPV4_IN_IPV6)


def common_name_of(certificate: Any) -> str | None:
    """Return the common name of a certificate's subject (the last one, as in Go)."""
    subject = (certificate or {}).get("subject", ())
    names = [
        value for relative_name in subject for key, value in relative_name if key == "commonName"
    ]
    return str(names[-1]) if names else None
