"""The client at the other end of a connection: its address, identity and memory use."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from kvserver.transport.memory_share import MemoryAccount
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
    user: str = field(default="", compare=False)
    """The user of the last authenticated call on this connection. It grants no access."""
    request_bytes: int = 0
    """The number of bytes of this connection's requests that handlers currently keep in memory."""
    # The memory that this connection uses in each category of memory_budget.py.
    uploads: MemoryAccount = field(default_factory=MemoryAccount, compare=False, repr=False)
    requests: MemoryAccount = field(default_factory=MemoryAccount, compare=False, repr=False)
    responses: MemoryAccount = field(default_factory=MemoryAccount, compare=False, repr=False)
    streams: MemoryAccount = field(default_factory=MemoryAccount, compare=False, repr=False)
    record_growth: Callable[[int], None] = field(
        default=lambda size: None, compare=False, repr=False
    )
    """A callback that reports to the memory budget how many more bytes this connection holds."""

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0]


def address_of(transport: asyncio.BaseTransport) -> str:
    """Return the remote host:port in etcd's format; empty for a Unix socket."""
    name = transport.get_extra_info("peername")
    if isinstance(name, tuple) and len(name) >= 2:
        port = name[1]
        return host_and_port(_host(name), port)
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
    """Return the common name of a certificate's subject, or None. If the subject has several common
    names, return the last, as Go does."""
    subject = (certificate or {}).get("subject", ())
    common_name: str | None = None
    for relative_name in subject:
        for key, value in relative_name:
            if key == "commonName":
                common_name = str(value)
    return common_name
