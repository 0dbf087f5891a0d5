"""Endpoints and credentials of a cluster."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from os import PathLike
from pathlib import Path
from typing import TypedDict, Unpack
from urllib.parse import urlsplit

from kvserver.platform.pem import loadable_pem

DEFAULT_ENDPOINT = "127.0.0.1:2379"
MESSAGE_BYTES_MAX = 32 * 1024 * 1024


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
        """Parse `http://host:port`, `https://host:port` or `host:port`. The default port is 2379.
        Raises ValueError for any other text."""
        url = text.strip() if "://" in text else f"http://{text.strip()}"
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"}:
            raise ValueError(f"{text!r}: unknown scheme; use http:// or https://")
        if not parts.hostname:
            raise ValueError(f"{text!r}: no host; expected host:port")
        if parts.path not in {"", "/"} or parts.query or parts.fragment or parts.username:
            raise ValueError(f"{text!r}: only scheme, host and port are allowed")
        try:
            port = parts.port
        except ValueError:
            raise ValueError(f"{text!r}: the port is not a number from 1 to 65535") from None
        return cls(parts.hostname, 2379 if port is None else port, parts.scheme == "https")

    @classmethod
    def of_flag(cls, text: str, *, prefers_tls: bool) -> Endpoint:
        """Parse an endpoint in any form that etcd's tools accept, such as a URL, a Unix socket or
        only a port. Raises ValueError if `text` has none of these forms.

        With `prefers_tls`, the endpoint uses TLS unless `text` begins with `http://`."""
        scheme, _, path = text.partition(":")
        if scheme in ("unix", "unixs"):
            return cls(path.removeprefix("//"), 0, prefers_tls or scheme == "unixs", is_socket=True)
        default_scheme = "https" if prefers_tls else "http"
        parts = urlsplit(text if "://" in text else f"{default_scheme}://{text}")
        _, _, address = parts.netloc.rpartition("@")
        if address.startswith(":"):
            address = f"localhost{address}"
        return cls.parse(f"{parts.scheme}://{address}")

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


ExpectedNames = tuple[tuple[Endpoint, str], ...]
"""Endpoints, each with the name that its certificate must contain."""


def flags_prefer_tls(
    *, insecure_transport: bool, skips_verification: bool, tls_files: Iterable[str]
) -> bool:
    """Whether the TLS flags of a program make it use TLS for an endpoint without a scheme. The rule
    is that of etcd 3.7 (spec/tools.md §1). `tls_files` has the paths of the CA, the certificate and
    the key, which are empty if they aren't given."""
    return not insecure_transport or skips_verification or any(tls_files)


class Options(TypedDict, total=False):
    """The keyword arguments of `Client` and `AsyncClient`."""

    user: str
    """The user to sign in as, with `password`."""
    password: str
    token: str
    """An auth token to send instead of signing in, such as an external JWT."""
    ca_file: str | PathLike[str]
    """A PEM file with the authorities to trust; by default the system's."""
    cert_file: str | PathLike[str]
    """A PEM file with the client's certificate, whose unencrypted key is in `key_file`."""
    key_file: str | PathLike[str]
    server_name: str
    """The name in the members' certificates, if it isn't the endpoint's host."""
    timeout_seconds: float
    """The time for a whole call, including the wait for a reachable member. The default is 10;
    `math.inf` means no limit."""
    receive_bytes_max: int
    """The size limit of a response. The default is 32 MiB."""
    send_bytes_max: int
    """The size limit of a request. The default is 32 MiB."""


@dataclass(frozen=True, slots=True)
class ClientConfig:
    """All settings of a client, which Keydeck's programs pass instead of endpoints and `Options`.
    Certificates and keys are PEM data, not file names."""

    endpoints: tuple[Endpoint, ...]
    tls_ca: bytes | None = None
    """The authorities to trust, or None for those of the machine (authorities.py)."""
    tls_certificate: bytes | None = None
    tls_key: bytes | None = field(default=None, repr=False)
    tls_files: tuple[str | PathLike[str] | None, ...] = (None, None, None)
    """The files that the three fields above came from, if any. See `renewed`."""
    tls_server_name: str | None = None
    tls_endpoint_names: ExpectedNames = ()
    """The names to expect in single endpoints' certificates, instead of `tls_server_name`."""
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)
    """An auth token to send with every call instead of signing in, such as an external JWT."""
    timeout_seconds: float = 10.0
    waits_for_ready: bool = False
    """If true, a call waits up to its timeout for a reachable member, instead of failing."""
    follows_any_cluster: bool = False
    """If true, the client uses any cluster at its endpoints while its own is down, even an empty
    one. This is for programs that check the cluster's ID and revision themselves."""
    connect_seconds: float = 2.0
    """Maximum time for an endpoint to answer the first call."""
    receive_bytes_max: int = MESSAGE_BYTES_MAX
    """The size limit of a response. A larger page of keys fails with RESOURCE_EXHAUSTED."""
    send_bytes_max: int = MESSAGE_BYTES_MAX
    keepalive_seconds: float = 30.0
    keepalive_timeout_seconds: float = 5.0
    user_agent: str = ""
    """The program's name in `kvctl clients`. gRPC appends its own name."""

    def __post_init__(self) -> None:
        if not self.endpoints:
            raise ValueError("a cluster needs at least one endpoint")
        # Check this here, because gRPC aborts the process if only one of the two is given.
        if bool(self.tls_certificate) != bool(self.tls_key):
            raise ValueError("the client certificate and its key must be given together")
        has_tls = any(endpoint.is_tls for endpoint in self.endpoints)
        if has_tls and self.tls_ca == b"":
            # Reject an empty CA file, because gRPC would silently trust its bundled authorities.
            raise ValueError("the CA file is empty")

    @classmethod
    def of(
        cls, endpoints: str | Iterable[str] | ClientConfig, **options: Unpack[Options]
    ) -> ClientConfig:
        """Return the settings for the arguments of `Client`. Raises TypeError for an unknown
        option, ValueError for an invalid value, and OSError for a file that can't be read."""
        allowed_names = () if isinstance(endpoints, ClientConfig) else OPTION_NAMES
        if unknown := [name for name in options if name not in allowed_names]:
            raise TypeError(f"unexpected keyword argument {unknown[0]!r}")
        if isinstance(endpoints, ClientConfig):
            return endpoints
        files = options.get("ca_file"), options.get("cert_file"), options.get("key_file")
        ca, certificate, key = (Path(path).read_bytes() if path else None for path in files)
        _check_tls_files(*files)
        _check_values(options)
        has_tls_options = bool(ca or certificate or options.get("server_name"))
        return cls(
            _parse_endpoints(endpoints, has_tls_options),
            tls_ca=ca or None,
            tls_certificate=certificate,
            tls_key=key,
            tls_files=tuple(path and os.path.abspath(path) for path in files),
            tls_server_name=options.get("server_name"),
            user=options.get("user"),
            password=options.get("password"),
            token=options.get("token"),
            timeout_seconds=options.get("timeout_seconds", 10.0),
            waits_for_ready=True,
            keepalive_seconds=10.0,  # etcd allows a ping every five seconds
            receive_bytes_max=options.get("receive_bytes_max", MESSAGE_BYTES_MAX),
            send_bytes_max=options.get("send_bytes_max", MESSAGE_BYTES_MAX),
        )

    def renewed(self) -> ClientConfig:
        """Read `tls_files` again, and return settings with their current content. If a file is
        unreadable or invalid, return the settings unchanged."""
        old = [self.tls_ca, self.tls_certificate, self.tls_key]
        with suppress(OSError, ValueError):
            new = [
                Path(path).read_bytes() if path and os.path.isfile(path) else data
                for path, data in zip(self.tls_files, old, strict=True)
            ]
            if new != old:
                _check_tls_files(*self.tls_files)
                ca, certificate, key = new
                return replace(self, tls_ca=ca, tls_certificate=certificate, tls_key=key)
        return self

    def server_name_of(self, endpoint: Endpoint) -> str:
        """Return the name that the certificate of `endpoint` must contain."""
        return dict(self.tls_endpoint_names).get(endpoint) or self.tls_server_name or endpoint.host

    def endpoint(self, text: str) -> Endpoint:
        """Parse the address of a member of this cluster. An address without a scheme uses TLS if
        any of `endpoints` does. Raises ValueError for an invalid address."""
        return Endpoint.of_flag(text, prefers_tls=any(other.is_tls for other in self.endpoints))


OPTION_NAMES = frozenset(Options.__annotations__)


def _parse_endpoints(endpoints: str | Iterable[str], has_tls_options: bool) -> tuple[Endpoint, ...]:
    given = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    texts = [text.strip() for text in given]
    if any("@" in text and not text.startswith("unix") for text in texts):
        raise ValueError("an endpoint can't contain credentials: use user and password")
    for text in texts:
        if text.startswith(("http://", "https://")):
            # Reject a URL with a path, which `of_flag` would silently ignore.
            Endpoint.parse(text)
    has_https = any(text.startswith("https://") for text in texts)
    prefers_tls = has_https or has_tls_options
    parsed = tuple(Endpoint.of_flag(text, prefers_tls=prefers_tls) for text in texts)
    if prefers_tls and not any(endpoint.is_tls for endpoint in parsed):
        raise ValueError("options for TLS need an https:// endpoint, but all endpoints use http://")
    return parsed


def _check_values(options: Options) -> None:
    if bool(options.get("user")) != bool(options.get("password")):
        raise ValueError("user and password must be given together")
    if options.get("user") and options.get("token"):
        raise ValueError("give either user and password, or a token")
    seconds = options.get("timeout_seconds", 1)
    if not isinstance(seconds, int | float) or not seconds > 0:
        raise ValueError("timeout_seconds must be a positive number, or math.inf for no limit")
    for size in (options.get("receive_bytes_max", 1), options.get("send_bytes_max", 1)):
        if not isinstance(size, int) or not 0 < size < 2**31:
            raise ValueError(
                "receive_bytes_max and send_bytes_max must be a positive whole number of bytes "
                f"below 2 GiB, not {size!r}"
            )


def _check_tls_files(*files: str | PathLike[str] | None) -> None:
    """Raise ValueError if the CA, certificate or key file is invalid. gRPC itself would only log
    the problem."""
    ca, certificate, key = files
    if bool(certificate) != bool(key):
        raise ValueError("cert_file and key_file must be given together")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        problem = f"{ca} contains no PEM certificate"
        if ca:
            with loadable_pem(ca) as ca_path:
                context.load_verify_locations(ca_path)
        problem = f"{certificate} and {key} aren't a PEM certificate and its unencrypted key"
        if certificate and key:
            with loadable_pem(certificate) as certificate_path, loadable_pem(key) as key_path:
                context.load_cert_chain(certificate_path, key_path, b"")
    except ssl.SSLError:
        raise ValueError(problem) from None
