"""Endpoints and credentials of a cluster."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import urlsplit


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A client address of a member: `http://host:port`, `https://host:port` or a Unix socket. For a
    socket, `host` is its path and there is no port."""

    host: str
    port: int
    is_tls: bool = False
    is_socket: bool = False

    @classmethod
    def parse(cls, text: str) -> Endpoint:
        """Parse `http://host:port`, `https://host:port` or `host:port`. Raises ValueError with the
        reason."""
        url = text.strip() if "://" in text else f"http://{text.strip()}"
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"}:
            raise ValueError(f"{text!r}: use http:// or https://")
        if not parts.hostname:
            raise ValueError(f"{text!r}: no host")
        if parts.path not in {"", "/"} or parts.query or parts.fragment or parts.username:
            raise ValueError(f"{text!r}: only scheme, host and port belong here")
        try:
            port = parts.port
        except ValueError:
            raise ValueError(f"{text!r}: the port is not a number from 1 to 65535") from None
        return cls(parts.hostname, 2379 if port is None else port, parts.scheme == "https")

    @classmethod
    def of_flag(cls, text: str, *, prefers_tls: bool) -> Endpoint:
        """Parse an endpoint in any form that etcd's tools accept, such as a URL, a Unix socket or
        only a port. `prefers_tls` decides on TLS if the text doesn't. Raises ValueError."""
        scheme, _, path = text.partition(":")
        if scheme in ("unix", "unixs"):
            return cls(path.removeprefix("//"), 0, prefers_tls or scheme == "unixs", is_socket=True)
        parts = urlsplit(
            text if "://" in text else f"{'https' if prefers_tls else 'http'}://{text}"
        )
        address = parts.netloc.rpartition("@")[2]
        return cls.parse(f"{parts.scheme}://{'localhost' * address.startswith(':')}{address}")

    @property
    def target(self) -> str:
        """Return the endpoint as a gRPC channel target."""
        if self.is_socket:
            return f"unix:{self.host}"
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    def __str__(self) -> str:
        if self.is_socket:
            return f"{'unixs' if self.is_tls else 'unix'}://{self.host}"
        return f"{'https' if self.is_tls else 'http'}://{self.target}"


@dataclass(frozen=True, slots=True)
class ClientConfig:
    """The settings of a `Client`. Certificates and keys are PEM data, not file names."""

    endpoints: tuple[Endpoint, ...]
    tls_ca: bytes | None = None
    tls_certificate: bytes | None = None
    tls_key: bytes | None = None
    tls_server_name: str | None = None
    user: str | None = None
    password: str | None = None
    token: str | None = None
    """An auth token to send with every call instead of signing in, such as an external JWT."""
    connect_seconds: float = 2.0
    """Maximum time for an endpoint to answer the first call."""
    receive_bytes_max: int = 32 * 1024 * 1024
    """The size limit of a response. A larger page of keys fails with RESOURCE_EXHAUSTED."""
    send_bytes_max: int = 32 * 1024 * 1024
    keepalive_seconds: float = 30.0
    keepalive_timeout_seconds: float = 5.0

    def __post_init__(self) -> None:
        if not self.endpoints:
            raise ValueError("a cluster needs at least one endpoint")
