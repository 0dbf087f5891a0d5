"""`kvserver gateway start` and `kvserver grpc-proxy start`, with etcd's flags (spec/cluster.md §9,
§10).
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Coroutine, Iterable, Sequence
from typing import Any, NoReturn

import click
import uvloop

from kvserver.app.systemd import notify_ready
from kvserver.discovery.srv import SrvRecord, SystemDns, client_endpoints
from kvserver.observability.logs import LEVELS, Logger, StreamSink
from kvserver.tls import client_context
from kvserver.tools.cli.arguments import (
    DURATION,
    INTEGER,
    CommandFailed,
    Group,
    Settings,
    Strings,
    Switch,
    os_reason,
    run,
)
from kvserver.tools.proxy.gateway import Gateway, Remote

LISTEN_ADDRESS = "127.0.0.1:23790"
ENDPOINT = "127.0.0.1:2379"
HANDSHAKE_SECONDS_MAX = 5.0


gateway = Group("gateway", help="A TCP proxy for clients.")
grpc_proxy = Group("grpc-proxy", help="A gRPC proxy for clients.")
proxies = Group("proxies", commands=[gateway, grpc_proxy], help="Proxies in front of a cluster.")


@gateway.command("start", help="Start the gateway.")
@click.option("--listen-addr", default=LISTEN_ADDRESS, help=f"default {LISTEN_ADDRESS}")
@click.option("--endpoints", cls=Strings, default=[ENDPOINT], help=f"default {ENDPOINT}")
@click.option("--discovery-srv", default="", help="domain whose SRV records have the endpoints")
@click.option("--discovery-srv-name", default="", help="suffix of the SRV service's name")
@Switch.option("--insecure-discovery", help="accept SRV records of endpoints without TLS")
@click.option(
    "--trusted-ca-file",
    default="",
    help="PEM file; discovered endpoints must have a certificate that it verifies",
)
@click.option(
    "--retry-delay", type=DURATION, default=60.0, help="before a failed endpoint is tried again"
)
def start_gateway(
    listen_addr: str,
    endpoints: Sequence[str],
    discovery_srv: str,
    discovery_srv_name: str,
    insecure_discovery: bool,
    trusted_ca_file: str,
    retry_delay: float,
) -> None:
    log = Logger((StreamSink(2),))
    if discovery_srv:
        found = discovered(discovery_srv, discovery_srv_name, log, accepts_http=insecure_discovery)
        if trusted_ca_file:
            found = [
                (url, record) for url, record in found if _is_trusted(url, record, trusted_ca_file)
            ]
        remotes = [
            Remote(record.target, record.port, record.priority, record.weight)
            for _, record in found
        ]
    else:
        remotes = [Remote(*host_port(text, "error parsing endpoint")) for text in endpoints]
    if not remotes:
        raise CommandFailed("no endpoints found")
    host, port = host_port(listen_addr, "failed to validate listen address:")
    _reject_own_address(host, port, remotes)
    serve(Gateway(remotes, retry_delay, log).serve(host, port), log)


def host_port(text: str, error: str) -> tuple[str, int]:
    """Parse `host:port`, with or without a scheme. Raises CommandFailed."""
    address = text.partition("://")[2] or text
    host, _, port = address.strip().rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise CommandFailed(f'{error} "{text}"')
    return host.strip("[]"), int(port)


def discovered(
    domain: str, suffix: str, log: Logger, *, accepts_http: bool
) -> list[tuple[str, SrvRecord]]:
    """Return (URL, SRV record) for each endpoint in DNS. Raises CommandFailed if there are none."""
    try:
        found = client_endpoints(
            domain, suffix, SystemDns(), accepts_http=accepts_http, warn=log.warn
        )
    except LookupError as error:
        raise CommandFailed(str(error.args[0])) from None
    log.info("discovered endpoints", endpoints=[url for url, _ in found])
    return found


def _is_trusted(url: str, record: SrvRecord, authority: str) -> bool:
    """Whether a TLS endpoint has a certificate signed by `authority`."""
    if not url.startswith("https://"):
        return True
    try:
        context = client_context(authority)
    except OSError as error:
        raise CommandFailed(f"open {authority}: {os_reason(error)}") from None
    address = (record.target, record.port)
    try:
        with (
            socket.create_connection(address, HANDSHAKE_SECONDS_MAX) as plain,
            context.wrap_socket(plain, server_hostname=record.target),
        ):
            return True
    except OSError:
        return False


def _reject_own_address(host: str, port: int, remotes: Iterable[Remote]) -> None:
    """Fail if an endpoint is the proxy's listen address, which would cause a connection loop."""
    listen_addresses = addresses(host, "failed to resolve listen host:")
    for remote in remotes:
        shared = listen_addresses & addresses(remote.host, "failed to resolve endpoint host:")
        if shared and remote.port == port:
            raise CommandFailed(
                f"SRV or endpoint ({remote}) should not resolve to the gateway listen addr "
                f"({host}:{port})"
            )


def addresses(host: str, error: str) -> set[str]:
    try:
        return {str(found[4][0]) for found in socket.getaddrinfo(host, None)}
    except OSError:
        raise CommandFailed(f"{error} {host}") from None


# -- grpc-proxy


@grpc_proxy.command(
    "start",
    help="Start the proxy. It combines equal watches and lease renewals, caches serializable reads "
    "and can keep its clients in a namespace.",
)
@click.option("--listen-addr", default=LISTEN_ADDRESS, help=f"default {LISTEN_ADDRESS}")
@click.option("--metrics-addr", default="", help="URL where only /metrics and /health are served")
@click.option("--endpoints", cls=Strings, default=[ENDPOINT], help=f"default {ENDPOINT}")
@click.option("--discovery-srv", default="", help="domain whose SRV records have the endpoints")
@click.option("--discovery-srv-name", default="", help="suffix of the SRV service's name")
@Switch.option("--insecure-discovery", help="accept SRV records of endpoints without TLS")
@click.option("--namespace", default="", help="a prefix for all keys of the clients")
@click.option(
    "--advertise-client-url", default=LISTEN_ADDRESS, help="what the member list says of this proxy"
)
@click.option("--resolver-prefix", default="", help="where the proxies of a cluster register")
@click.option("--resolver-ttl", type=INTEGER, default=0, help="seconds until a registration ends")
@click.option("--cert", default="", help="PEM file with the certificate for the members")
@click.option("--key", default="", help="PEM file with the key of --cert")
@click.option("--cacert", default="", help="PEM file to verify the members' certificates with")
@Switch.option("--insecure-skip-tls-verify", help="accept every certificate of a member")
@click.option("--cert-file", default="", help="PEM file with the certificate for clients")
@click.option("--key-file", default="", help="PEM file with the key of --cert-file")
@click.option("--trusted-ca-file", default="", help="PEM file to verify clients' certificates with")
@Switch.option("--auto-tls", help="make a certificate for clients")
@click.option("--client-crl-file", default="", help="PEM file with revoked client certificates")
@click.option("--listen-cipher-suites", cls=Strings, default=[], help="accepted TLS cipher suites")
@click.option("--tls-min-version", default="TLS1.2", help="TLS1.2 or TLS1.3")
@click.option("--tls-max-version", default="", help="TLS1.2 or TLS1.3")
@click.option("--self-signed-cert-validity", type=INTEGER, default=1, help="years, with --auto-tls")
@click.option("--data-dir", default="default.proxy", help="for the certificate of --auto-tls")
@click.option("--max-send-bytes", type=INTEGER, default=1_572_864, help="the largest request")
@click.option("--max-recv-bytes", type=INTEGER, default=2**31 - 1, help="the largest answer")
@click.option("--max-concurrent-streams", type=INTEGER, default=2**32 - 1, help="for each client")
@click.option("--dial-keepalive-time", type=DURATION, default=0.0, help="between pings to members")
@click.option("--dial-keepalive-timeout", type=DURATION, default=20.0, help="for a ping's answer")
@click.option("--grpc-keepalive-min-time", type=DURATION, default=5.0, help="of clients' pings")
@click.option("--grpc-keepalive-interval", type=DURATION, default=7200.0, help="of our pings")
@click.option("--grpc-keepalive-timeout", type=DURATION, default=20.0, help="for their answers")
@Switch.option("--debug", help="log more")
@Switch.option("--permit-without-stream", hidden=True)
@Switch.option("--enable-pprof", hidden=True)
@Switch.option("--experimental-serializable-ordering", hidden=True)
@Switch.option("--experimental-enable-grpc-logging", hidden=True)
@click.option("--experimental-leasing-prefix", default="", hidden=True)
@click.option(
    "--endpoints-auto-sync-interval",
    type=DURATION,
    default=0.0,
    help="between updates of the endpoints from the member list",
)
def start_grpc_proxy(**options: Any) -> None:
    from kvserver.tools.proxy.grpc_server import check_options, run_server

    log = Logger((StreamSink(2),), LEVELS["debug" if options["debug"] else "info"])
    check_options(options)
    if options["discovery_srv"]:
        found = discovered(
            options["discovery_srv"],
            options["discovery_srv_name"],
            log,
            accepts_http=options["insecure_discovery"],
        )
        options["endpoints"] = [url for url, _ in found]
    serve(run_server(options, log), log)


def serve(work: Coroutine[Any, Any, None], log: Logger) -> None:
    """Run `work` until SIGTERM or SIGINT. Raises OSError if it can't listen on its address."""

    async def until_signal() -> None:
        loop = asyncio.get_running_loop()
        task = loop.create_task(work)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, task.cancel)
        notify_ready(os.environ, log)
        try:
            await task
        except asyncio.CancelledError:
            log.info("received signal; shutting down")

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(until_signal())


def main(arguments: Sequence[str]) -> NoReturn:
    """Entry point of `kvserver gateway …` and `kvserver grpc-proxy …`."""
    sys.exit(run(proxies, "kvserver", arguments, Settings()))
