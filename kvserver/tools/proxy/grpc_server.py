"""Starts the gRPC proxy with the options of its command."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.x509.oid import NameOID

from kvserver.client import ClientConfig, Endpoint
from kvserver.discovery.insecure_tls import disable_verification
from kvserver.errors import FatalError
from kvserver.limits import GRPC_OVERHEAD_BYTES
from kvserver.observability.logs import Logger
from kvserver.platform.clock import SystemClock
from kvserver.platform.file_limits import connections_max, raise_limit
from kvserver.platform.scheduler import Scheduler
from kvserver.rpc.interceptor import error_status
from kvserver.rpc.retries import mark_writes
from kvserver.tls import ServerTls, TlsSettings, client_context
from kvserver.tls.self_signed import self_signed_pair
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.proxy.grpc_proxy import GrpcProxy, fetch_metrics
from kvserver.tools.proxy.registration import Registration
from kvserver.tools.proxy.upstream import Upstream
from kvserver.transport import Server as Transport
from kvserver.transport.limits import TransportLimits
from kvserver.transport.sockets import address_to_listen_at
from kvserver.transport.turns import Turns

Options = Mapping[str, Any]
DRAIN_SECONDS = 1.0
DIAL_SECONDS_MAX = 5.0
KEEPALIVE_SECONDS = 10.0
"""The default interval for pinging members. Pings end writes that are stuck at a frozen member."""
VERSIONS = ("TLS1.2", "TLS1.3")
UNSUPPORTED = ("experimental_leasing_prefix", "experimental_serializable_ordering")


def check_options(options: Options) -> None:
    """Validate the command's options. Raises CommandFailed with etcd's message."""
    prefix, ttl = options["resolver_prefix"], options["resolver_ttl"]
    if prefix and ttl < 1:
        raise CommandFailed(f"invalid resolver-ttl {ttl}")
    if not prefix and ttl > 0:
        raise CommandFailed('invalid resolver-prefix ""')
    if prefix and not options["advertise_client_url"]:
        raise CommandFailed('invalid advertise-client-url ""')
    if options["auto_tls"] and not options["self_signed_cert_validity"]:
        raise CommandFailed("selfSignedCertValidity is invalid,it should be greater than 0")
    least, most = options["tls_min_version"], options["tls_max_version"]
    for name, version in (("min", least), ("max", most)):
        if version and version not in VERSIONS:
            raise CommandFailed(
                f'tls-{name}-version is invalid: unexpected TLS version "{version}"'
            )
    if most and least > most:
        raise CommandFailed(f"min version ({least}) is greater than max version ({most})")
    if least == "TLS1.3" and options["listen_cipher_suites"]:
        raise CommandFailed("cipher suites cannot be configured when only TLS1.3 is enabled")
    for name in UNSUPPORTED:
        if options[name]:
            raise CommandFailed(f"--{name.replace('_', '-')} is not supported")


async def run_server(options: Options, log: Logger) -> None:
    """Serve until cancelled. Raises CommandFailed, and OSError for an address in use."""
    config = upstream_config(options)
    upstream = Upstream(config, log)
    tasks = [asyncio.create_task(upstream.monitor())]
    if (interval := options["endpoints_auto_sync_interval"]) > 0:
        tasks.append(asyncio.create_task(upstream.sync_endpoints(interval)))
    registration = None
    if options["resolver_prefix"]:
        registration = Registration(
            upstream,
            options["resolver_prefix"],
            options["advertise_client_url"],
            options["resolver_ttl"],
            log,
        )
        tasks.append(asyncio.create_task(registration.run()))
    context = (
        _metrics_context(options) if any(endpoint.is_tls for endpoint in config.endpoints) else None
    )
    proxy = GrpcProxy(
        upstream,
        os.fsencode(options["namespace"]),
        options["advertise_client_url"],
        registration,
        options["max_send_bytes"] + GRPC_OVERHEAD_BYTES,
        partial(fetch_metrics, context=context),
    )
    try:
        shares = connections_max(raise_limit())
    except FatalError as error:
        raise CommandFailed(str(error)) from None
    limits = TransportLimits(
        connections_max=shares.clients + shares.peers,
        concurrent_streams_max=min(options["max_concurrent_streams"], 2**31 - 1),
        ping_interval_seconds_min=options["grpc_keepalive_min_time"],
        keepalive_seconds=options["grpc_keepalive_interval"],
        keepalive_timeout_seconds=options["grpc_keepalive_timeout"],
    )

    def log_transport(level: str, message: str, fields: dict[str, Any]) -> None:
        getattr(log, level, log.info)(message, **fields)

    methods = list(proxy.methods())
    mark_writes(methods)
    turns = Turns(Scheduler(asyncio.get_running_loop(), SystemClock().monotonic))
    server = Transport(methods, proxy, limits, log_transport, error_status, turns=turns)
    monitoring = Transport(
        (), proxy, replace(limits, connections_max=shares.metrics), log_transport, turns=turns
    )
    tls = _server_tls(options, log)
    host, port = _address(options["listen_addr"])
    await server.listen_tcp(await address_to_listen_at(host), port, tls)
    if options["metrics_addr"]:
        url = options["metrics_addr"]
        host, port = _address(url)
        secure = tls if url.startswith("https://") else None
        await monitoring.listen_tcp(
            await address_to_listen_at(host), port, secure, serve_grpc=False
        )
        log.info("gRPC proxy listening for metrics", address=url)
    log.info(
        "started gRPC proxy",
        address=options["listen_addr"],
        endpoints=[str(endpoint) for endpoint in config.endpoints],
    )
    try:
        await asyncio.Event().wait()
    finally:
        # Before Python 3.11.3, a timeout in a cancelled task raises CancelledError. That would skip
        # closing the connections, and open writes would end with CANCELLED.
        if (current := asyncio.current_task()) is not None:
            current.uncancel()
        for task in tasks:
            task.cancel()
        await server.drain(DRAIN_SECONDS)
        await monitoring.drain(DRAIN_SECONDS)
        await upstream.close()


def _address(text: str) -> tuple[str, int]:
    parts = urlsplit(text if "://" in text else f"//{text}")
    try:
        if parts.port is not None:
            return parts.hostname or "", parts.port
    except ValueError:
        pass
    raise CommandFailed(f'cannot parse "{text}"')


def upstream_config(options: Options) -> ClientConfig:
    """Build the configuration for connecting to the members. Raises CommandFailed."""
    if not options["endpoints"]:
        raise CommandFailed("no endpoints found")
    is_secure = any(options[name] for name in ("cert", "key", "cacert"))
    try:
        endpoints = tuple(
            Endpoint.of_flag(text, prefers_tls=is_secure) for text in options["endpoints"]
        )
        authority, name = _read(options["cacert"]), None
        if options["insecure_skip_tls_verify"] and any(endpoint.is_tls for endpoint in endpoints):
            authority, name = disable_verification(endpoints, DIAL_SECONDS_MAX)
    except (ValueError, FatalError) as error:
        raise CommandFailed(str(error)) from None
    certificate = _read(options["cert"])
    if certificate is not None:
        _reject_common_name(certificate)
    return ClientConfig(
        endpoints,
        tls_ca=authority,
        tls_certificate=certificate,
        tls_key=_read(options["key"]),
        tls_server_name=name,
        receive_bytes_max=options["max_recv_bytes"],
        send_bytes_max=options["max_send_bytes"] + GRPC_OVERHEAD_BYTES,
        keepalive_seconds=options["dial_keepalive_time"] or KEEPALIVE_SECONDS,
        keepalive_timeout_seconds=options["dial_keepalive_timeout"],
    )


def _reject_common_name(certificate: bytes) -> None:
    """Fail if the proxy's own client certificate has a common name. Members would treat every
    client of the proxy as the user of that name."""
    subject = x509.load_pem_x509_certificate(certificate).subject
    for name in subject.get_attributes_for_oid(NameOID.COMMON_NAME):
        if name.value:
            raise CommandFailed(f"cert has non empty Common Name ({name.value!s})")


def _read(path: str) -> bytes | None:
    return Path(path).read_bytes() if path else None


def _metrics_context(options: Options) -> ssl.SSLContext:
    context = client_context(options["cacert"])
    if options["insecure_skip_tls_verify"]:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if options["cert"]:
        context.load_cert_chain(options["cert"], options["key"] or None)
    return context


def _server_tls(options: Options, log: Logger) -> ServerTls | None:
    """Return the TLS settings for clients, or None without a certificate. Raises CommandFailed."""
    cert, key, is_self_signed = options["cert_file"], options["key_file"], False
    try:
        if options["auto_tls"] and not cert:
            host, _ = _address(options["listen_addr"])
            directory = os.path.join(options["data_dir"], "fixtures", "proxy")
            years, now = options["self_signed_cert_validity"], SystemClock().wall()
            cert, key = self_signed_pair(directory, [host], years, now)
            is_self_signed = True
        settings = TlsSettings(
            cert_file=cert,
            key_file=key,
            trusted_ca_file=options["trusted_ca_file"],
            crl_file=options["client_crl_file"],
            cipher_suites=tuple(options["listen_cipher_suites"]),
            version_min=options["tls_min_version"],
            version_max=options["tls_max_version"],
            is_self_signed=is_self_signed,
        )
        return None if settings.is_empty else ServerTls(settings, log.warn)
    except FatalError as error:
        raise CommandFailed(str(error)) from None
