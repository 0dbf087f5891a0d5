"""Opens a member's client, peer and metrics ports, and builds its TLS settings from the flags.

Outgoing connections to other members get their TLS settings from here too, so that no connection
misses a TLS flag.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
from collections.abc import AsyncIterator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from urllib.parse import urlsplit

from kvserver.config import Config
from kvserver.errors import FatalError
from kvserver.http.repair_app import RepairApp
from kvserver.limits import CERTIFICATE_DAYS_MIN
from kvserver.observability.logs import Logger, timestamp
from kvserver.platform.clock import Clock
from kvserver.tls import ClientTls, ServerTls, TlsSettings
from kvserver.tls.peer_check import peer_tls_problem
from kvserver.transport import Server as Transport
from kvserver.transport.limits import TransportLimits
from kvserver.transport.remote import host_and_port
from kvserver.transport.sockets import address_to_listen_at, bound_socket
from kvserver.transport.tls import TlsSource

SECURE_SCHEMES = ("https", "unixs")
REPAIR_CONNECTIONS_MAX = 100


class Listeners:
    """Opens the listeners of a member and holds its TLS settings. The methods that listen raise
    `FatalError` if an address can't be used. Used only on the event loop."""

    def __init__(self, config: Config, clock: Clock, log: Logger) -> None:
        """Create the auto-TLS certificates and load all others. Raises `FatalError` for unusable
        files."""
        self._config = config
        self._clock = clock
        self._log = log
        self._reserved: dict[tuple[str, int], socket.socket] = {}
        self._client_port_tls = self._server_tls(self._client_settings(), is_peer=False)
        peer_settings = self._peer_settings()
        self._peer_port_tls = self._server_tls(peer_settings, is_peer=True)
        # With DNS discovery, require peers to have a certificate for the discovery domain
        # (spec/cluster.md §8.1). Otherwise an attacker who answers DNS queries could name their own
        # host, and present a public certificate for it. With a private CA, a certificate for the
        # host name is enough, as in etcd, because that CA signs certificates only for members.
        server_name = "" if config.peer_trusted_ca_file else config.discovery_srv
        self.peer_client = ClientTls(peer_settings, log.warn, server_name)
        """The TLS settings for connections to other members."""
        self._warn_of_expiry()
        has_tls_url = any(urlsplit(url).scheme in SECURE_SCHEMES for url in config.listen_peer_urls)
        self.peer_tls_problem = peer_tls_problem(peer_settings, listens_with_tls=has_tls_url)
        """Why other Keydeck members would reject this member's TLS connections, or ""."""
        if self.peer_tls_problem:
            log.warn("unusable peer TLS settings", error=self.peer_tls_problem)

    # -- listening

    def check_ports(self) -> None:
        """Raise `FatalError` if an address can't be used. A member checks that before it contacts
        its peers, so that a failed first start leaves no trace in the cluster. Blocks."""
        config = self._config

        async def check() -> None:
            with ExitStack() as sockets:
                for urls in (
                    config.listen_peer_urls,
                    config.listen_client_urls,
                    config.listen_client_http_urls,
                    config.listen_metrics_urls,
                ):
                    for address, (url, *_) in (await _group_by_address(urls)).items():
                        try:
                            if isinstance(address, str):
                                os.stat(os.path.dirname(address) or ".")
                                continue
                            bound = await bound_socket(
                                *address, reuse_port=config.socket_reuse_port
                            )
                            sockets.enter_context(bound).listen()
                        except OSError as error:
                            raise _cannot_listen(url, error) from None

        with ThreadPoolExecutor(1) as thread:  # the member's own loop is blocked during startup
            thread.submit(asyncio.run, check()).result()

    def reserve_peer_ports(self) -> None:
        """Open the TCP ports for peers while the member is still starting. Their connections wait
        until `listen_to_peers` takes the sockets over. Blocks."""
        config = self._config

        async def reserve() -> None:
            for address, urls in (await _group_by_address(config.listen_peer_urls)).items():
                if isinstance(address, str):
                    continue
                try:
                    bound = await bound_socket(*address, reuse_port=config.socket_reuse_port)
                    self._reserved[address] = bound
                    bound.listen()
                except OSError as error:
                    raise _cannot_listen(urls[0], error) from None

        with ThreadPoolExecutor(1) as thread:  # the member's own loop is blocked during startup
            thread.submit(asyncio.run, reserve()).result()

    def release_peer_ports(self) -> None:
        """Close the reserved ports after a failed start."""
        for reserved in self._reserved.values():
            reserved.close()

    async def listen_to_peers(self, transport: Transport) -> None:
        await self._listen(transport, self._config.listen_peer_urls, self._peer_port_tls, "peer")

    async def listen_to_clients(self, transport: Transport) -> None:
        """Serve gRPC on the client URLs, and also HTTP unless `--listen-client-http-urls` is
        set."""
        config = self._config
        tls = self._client_port_tls
        http_urls = config.listen_client_http_urls
        await self._listen(
            transport, config.listen_client_urls, tls, "client", serve_http=not http_urls
        )
        await self._listen(transport, http_urls, tls, "client", serve_grpc=False)

    async def listen_to_monitoring(self, transport: Transport) -> None:
        urls = self._config.listen_metrics_urls
        await self._listen(transport, urls, self._client_port_tls, "metrics", serve_grpc=False)

    @asynccontextmanager
    async def repairing(self, app: RepairApp, *, has_metrics: bool = True) -> AsyncIterator[None]:
        """Serve `app`, the status of a repair, on the client and metrics URLs until the block ends.
        Only HTTP/1 is offered, so gRPC clients fail to connect and use another member. Without
        `has_metrics`, the metrics URLs are left out, because they are already served."""
        config = self._config
        settings = self._client_settings()
        tls: ServerTls | None = None
        if self._client_port_tls is not None:
            tls = ServerTls(settings, self._log.warn, protocols=["http/1.1"])
        transport = Transport((), app, TransportLimits(connections_max=REPAIR_CONNECTIONS_MAX))
        urls = (
            *config.listen_client_urls,
            *config.listen_client_http_urls,
            *(config.listen_metrics_urls if has_metrics else ()),
        )
        try:
            await self._listen(transport, urls, tls, "repair status", serve_grpc=False)
            yield
        finally:
            await transport.drain(0)

    async def _listen(
        self,
        transport: Transport,
        urls: tuple[str, ...],
        tls: TlsSource | None,
        kind: str,
        *,
        serve_grpc: bool = True,
        serve_http: bool = True,
    ) -> None:
        """Listen on the URLs. An http and an https URL with the same address share one socket."""
        for socket_address, socket_urls in (await _group_by_address(urls)).items():
            secure_urls = [url for url in socket_urls if urlsplit(url).scheme in SECURE_SCHEMES]
            accept_plain = len(secure_urls) < len(socket_urls)
            source = tls if secure_urls else None
            try:
                if isinstance(socket_address, str):
                    address = await transport.listen_unix(
                        socket_address, source, serve_grpc, serve_http, accept_plain=accept_plain
                    )
                else:
                    bound = await transport.listen_tcp(
                        *socket_address,
                        source,
                        serve_grpc,
                        serve_http,
                        accept_plain=accept_plain,
                        reuse_port=self._config.socket_reuse_port,
                        bound=self._reserved.pop(socket_address, None),
                    )
                    address = host_and_port(*bound)
            except OSError as error:
                raise _cannot_listen(socket_urls[0], error) from None
            for url in socket_urls:
                self._log_listener(kind, url, address, is_secure=url in secure_urls)

    def _log_listener(self, kind: str, url: str, address: str, *, is_secure: bool) -> None:
        message = f"serving {kind} traffic"
        if kind == "client":
            message += " securely" if is_secure else " insecurely; this is strongly discouraged!"
        self._log.info(message, address=address, url=url)

    # -- TLS

    def certificate_ends(self) -> dict[str, float]:
        """Return the Unix time at which each certificate or CA expires, by the name of its flag."""
        ends: dict[str, float] = {}
        for prefix, tls in ("", self._client_port_tls), ("peer-", self._peer_port_tls):
            if tls is not None:
                ends |= {prefix + flag: end for flag, end in tls.certificate_ends().items()}
        return ends

    def _warn_of_expiry(self) -> None:
        for flag, end in self.certificate_ends().items():
            days = (end - self._clock.wall()) / 86_400
            if days < CERTIFICATE_DAYS_MIN:
                self._log.warn(
                    "a certificate has expired" if days < 0 else "a certificate expires soon",
                    flag=f"--{flag}",
                    not_after=timestamp(end),
                    advice="Renew it. The member reads the file again for new connections",
                )

    def admits_clients_as_peers(self) -> bool:
        """Whether the peer port would accept a client's certificate. That is the case if the client
        and peer ports trust the same CA, and the names of peers aren't restricted."""
        config = self._config
        if config.peer_cert_allowed_cn or config.peer_cert_allowed_hostname:
            return False
        return bool(
            _ca_certificates(config.trusted_ca_file) & _ca_certificates(config.peer_trusted_ca_file)
        )

    def _server_tls(self, settings: TlsSettings, *, is_peer: bool) -> ServerTls | None:
        """Return the TLS settings for a listener, or None if there is no certificate."""
        if settings.is_empty:
            return None
        self._log.info(
            f"starting with {'peer' if is_peer else 'client'} TLS",
            tls_info=settings.describe(),
            cipher_suites=list(settings.cipher_suites),
        )
        return ServerTls(
            settings,
            self._log.warn,
            checks_origin=is_peer and not self._config.peer_skip_client_san_verification,
        )

    def _client_settings(self) -> TlsSettings:
        config = self._config
        urls = (
            *config.listen_client_urls,
            *config.listen_client_http_urls,
            *config.listen_metrics_urls,
        )
        cert, key, is_self_signed = self._key_pair(
            "client", config.cert_file, config.key_file, urls, is_auto_tls=config.auto_tls
        )
        return TlsSettings(
            cert_file=cert,
            key_file=key,
            client_cert_file=config.client_cert_file,
            client_key_file=config.client_key_file,
            trusted_ca_file=config.trusted_ca_file,
            client_cert_auth=config.client_cert_auth,
            crl_file=config.client_crl_file,
            allowed_cns=config.client_cert_allowed_cn,
            allowed_hostnames=config.client_cert_allowed_hostname,
            cipher_suites=config.cipher_suites,
            version_min=config.tls_min_version,
            version_max=config.tls_max_version,
            is_self_signed=is_self_signed,
        )

    def _peer_settings(self) -> TlsSettings:
        config = self._config
        cert, key, is_self_signed = self._key_pair(
            "peer",
            config.peer_cert_file,
            config.peer_key_file,
            config.listen_peer_urls,
            is_auto_tls=config.peer_auto_tls,
        )
        return TlsSettings(
            cert_file=cert,
            key_file=key,
            client_cert_file=config.peer_client_cert_file,
            client_key_file=config.peer_client_key_file,
            trusted_ca_file=config.peer_trusted_ca_file,
            client_cert_auth=config.peer_client_cert_auth,
            crl_file=config.peer_crl_file,
            allowed_cns=config.peer_cert_allowed_cn,
            allowed_hostnames=config.peer_cert_allowed_hostname,
            cipher_suites=config.cipher_suites,
            version_min=config.tls_min_version,
            version_max=config.tls_max_version,
            is_self_signed=is_self_signed,
        )

    def _key_pair(
        self, kind: str, cert: str, key: str, urls: tuple[str, ...], *, is_auto_tls: bool
    ) -> tuple[str, str, bool]:
        """Return the paths of the certificate and the key, and whether the certificate is
        self-signed. With auto-TLS, create both files if necessary."""
        if not is_auto_tls:
            return cert, key, False
        if cert or key:
            self._log.warn(f"ignoring {kind} auto TLS since certs given")
            return cert, key, False
        secure_urls = [urlsplit(url) for url in urls if urlsplit(url).scheme in SECURE_SCHEMES]
        if not secure_urls:
            return cert, key, False
        from kvserver.tls.self_signed import self_signed_pair  # slow to import, and rarely needed

        key_pair = self_signed_pair(
            os.path.join(self._config.data_dir, "fixtures", kind),
            [parts.hostname or "localhost" for parts in secure_urls],
            self._config.self_signed_cert_validity,
            self._clock.wall(),
            is_for_clients_too=kind == "peer",
        )
        return *key_pair, True


async def _group_by_address(urls: Iterable[str]) -> dict[str | tuple[str, int], list[str]]:
    """Group the distinct URLs by their socket file, or by their address and port."""
    groups: dict[str | tuple[str, int], list[str]] = {}
    for url in dict.fromkeys(urls):
        parts = urlsplit(url)
        socket_address: str | tuple[str, int] = parts.netloc + parts.path
        if not parts.scheme.startswith("unix"):
            try:
                host = await address_to_listen_at(parts.hostname or "")
                socket_address = (host, parts.port or 0)
            except OSError as error:
                raise _cannot_listen(url, error) from None
        groups.setdefault(socket_address, []).append(url)
    return groups


def _ca_certificates(path: str) -> set[bytes]:
    """Return the certificates in a PEM file; none if it can't be read."""
    try:
        text = b"".join(Path(path).read_bytes().split())
    except OSError:
        return set()
    return set(re.findall(rb"-BEGINCERTIFICATE-+([^-]+)", text))


def _cannot_listen(url: str, error: OSError) -> FatalError:
    return FatalError(f"listen {url}: {(error.strerror or str(error)).lower()}")
