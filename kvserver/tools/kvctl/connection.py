"""The code that all `kvctl` commands share to call a cluster (spec/tools.md §1).

- `OPTIONS` are the global options, such as `--endpoints`. `CtlSettings` holds their values.
- `Connection` creates a client from these settings.
- `call_errors` converts a failed call to an error message and an exit code.
"""

from __future__ import annotations

import os
import re
import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from getpass import GetPassWarning
from pathlib import Path
from typing import Any

import click

from kvserver.admin.fan_out import EndpointResult, fan_out
from kvserver.client import CallFailed, Client, ClientConfig, Endpoint, TlsFailed
from kvserver.client.config import ExpectedNames, flags_prefer_tls
from kvserver.client.errors import is_member_at_fault
from kvserver.client.member_urls import MemberUrls, cluster_endpoints, parsed_urls
from kvserver.client.stubs import MethodSelector
from kvserver.client.tls import explained
from kvserver.client.waiting import deadline_in
from kvserver.errors import FatalError
from kvserver.platform.private_files import unwinding_on_signals
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import (
    DURATION,
    EXIT_BAD_CONNECTION,
    EXIT_FAILED,
    INTEGER,
    Command,
    CommandFailed,
    GlobalOption,
    GlobalStrings,
    GlobalSwitch,
    Group,
    Settings,
    bad_arguments,
    os_reason,
)
from kvserver.tools.cli.output import FORMATS, Output
from kvserver.tools.kvctl.advice import advice_for
from kvserver.tools.kvctl.machine_defaults import require_readable_defaults

KEEPALIVE_SECONDS_MIN = 10.0
"""The shortest keepalive ping interval that a gRPC client allows (spec/wire-api.md §3.3)."""
SEND_BYTES_MAX = 2 * 1024 * 1024
GRPC_BYTES_MAX = 2**31 - 1


def _option(*names: str, kind: type[GlobalOption] = GlobalOption, **settings: Any) -> GlobalOption:
    variable = "ETCDCTL_" + names[0].removeprefix("--").upper().replace("-", "_")
    return kind(names, envvar=variable, hidden=True, **settings)


OPTIONS: tuple[GlobalOption, ...] = (
    _option(
        "--endpoints",
        kind=GlobalStrings,
        default=["127.0.0.1:2379"],
        help="the client addresses of the members (default 127.0.0.1:2379)",
    ),
    _option("--write-out", "-w", default="simple", help=f"the output format: {', '.join(FORMATS)}"),
    _option("--hex", kind=GlobalSwitch, help="print keys, values and IDs in hexadecimal"),
    _option(
        "--command-timeout",
        type=DURATION,
        default=5.0,
        help="the timeout for short commands (default 5s)",
    ),
    _option(
        "--dial-timeout", type=DURATION, default=2.0, help="the timeout for connecting (default 2s)"
    ),
    _option(
        "--keepalive-time",
        type=DURATION,
        default=2.0,
        help="the time between pings of an idle connection (default 2s; never below 10s)",
    ),
    _option(
        "--keepalive-timeout",
        type=DURATION,
        default=6.0,
        help="the timeout for a ping (default 6s)",
    ),
    _option(
        "--max-request-bytes",
        type=INTEGER,
        default=0,
        help="the maximum size of a request (default 2 MiB)",
    ),
    _option(
        "--max-recv-bytes",
        type=INTEGER,
        default=0,
        help="the maximum size of a response (default 2 GiB)",
    ),
    _option(
        "--user", default="", help="NAME[:PASSWORD]; prompts for the password if it is missing"
    ),
    _option("--password", default="", help="the password of --user"),
    _option("--auth-jwt-token", default="", help="authenticate with this JWT instead of --user"),
    _option("--cacert", default="", help="PEM file with the certificates to trust"),
    _option("--cert", default="", help="PEM file with the client's certificate"),
    _option("--key", default="", help="PEM file with the key of --cert"),
    _option(
        "--insecure-transport",
        kind=GlobalSwitch,
        default=True,
        help="don't use TLS unless an endpoint begins with https:// (default true)",
    ),
    _option(
        "--insecure-skip-tls-verify",
        kind=GlobalSwitch,
        help="trust any unexpired certificate; only for tests, because any server is accepted",
    ),
    _option(
        "--discovery-srv",
        "-d",
        default="",
        help="look up the endpoints in this domain's SRV records",
    ),
    _option("--discovery-srv-name", default="", help="suffix of the SRV service's name"),
    _option(
        "--insecure-discovery",
        kind=GlobalSwitch,
        default=True,
        help="accept SRV records of endpoints without TLS (default true)",
    ),
    _option("--debug", kind=GlobalSwitch, help="print the settings in use to standard error"),
)


class CtlSettings(Settings):
    """The values of kvctl's global options (`OPTIONS`)."""

    endpoints: tuple[str, ...]
    write_out: str
    hex: bool
    command_timeout: float
    dial_timeout: float
    keepalive_time: float
    keepalive_timeout: float
    max_request_bytes: int
    max_recv_bytes: int
    user: str
    password: str
    auth_jwt_token: str
    cacert: str
    cert: str
    key: str
    insecure_transport: bool
    insecure_skip_tls_verify: bool
    discovery_srv: str
    discovery_srv_name: str
    insecure_discovery: bool
    debug: bool
    cluster: bool = False
    """The `--cluster` flag: whether `kvctl endpoint` and `defrag` address all members."""
    command: str = ""
    """The top-level command that is running, such as "member"."""


class CtlCommand(Command):
    """A command that calls a cluster. Its function gets the `CtlSettings` as the first argument; a
    failed call ends it with etcdctl's message."""

    global_options = OPTIONS

    def invoke(self, ctx: click.Context) -> Any:
        assert self.callback is not None
        ctx.obj.command = ctx.find_root().invoked_subcommand
        with call_errors():
            return ctx.invoke(self.callback, ctx.obj, **ctx.params)


ctl_command = partial(click.command, cls=CtlCommand)


class CtlGroup(Group):
    command_class = CtlCommand
    global_options = OPTIONS


class Connection:
    """A command's client, together with the output format that the user selected.

    `endpoints` defaults to the endpoints on the command line. Commands without a time limit set
    `warns_if_unreachable`, so that they don't wait silently if no endpoint responds. Raises
    `CommandFailed` if the settings are invalid or signing in fails."""

    def __init__(
        self,
        settings: CtlSettings,
        endpoints: Sequence[str] = (),
        *,
        signs_in: bool = True,
        warns_if_unreachable: bool = False,
    ) -> None:
        is_interactive = "write_out" not in settings.given and os.isatty(1)
        self.output = Output(settings.write_out, settings.hex, is_interactive)
        self.timeout_seconds = settings.command_timeout
        self.endpoints = list(endpoints) or endpoint_texts(settings)
        if settings.debug:
            for option in OPTIONS:
                shown = getattr(settings, option.name or "")
                if shown and option.name in ("user", "password", "auth_jwt_token"):
                    shown = "…"
                print(f"{option.envvar}={shown}", file=sys.stderr)
        self.client = Client(client_config(settings, self.endpoints))
        if warns_if_unreachable:
            self._warn_if_unreachable()
        try:
            # With `signs_in`, asking for the metadata makes the client sign in now.
            self.client.transport.metadata(signs_in=signs_in)
        except CallFailed as failure:
            text = failure_text(failure)
            if is_member_at_fault(failure) and len(self.endpoints) > 1:
                text = f"signing in failed at all of {', '.join(self.endpoints)} ({text})"
            raise CommandFailed(text, EXIT_BAD_CONNECTION, failure.endpoint) from None

    def _warn_if_unreachable(self) -> None:
        try:
            self.client.transport.reachable(deadline_in(self.client.config.connect_seconds))
        except TlsFailed:
            pass  # the command's first call will report this error
        except CallFailed as failure:
            text = failure_text(failure)
            print(f"Warning: {text}; still trying", file=sys.stderr)
            print_advice(text)

    def fan_out(
        self, select_method: MethodSelector, request: Any, seconds: float | None = None
    ) -> list[EndpointResult]:
        """Send a request to all endpoints concurrently; the results are in the order of
        `endpoints`."""
        results = fan_out(
            self.client,
            self.client.config.endpoints,
            select_method,
            request,
            self.timeout_seconds if seconds is None else seconds,
        )
        return [self._with_tls_explanation(result) for result in results]

    def _with_tls_explanation(self, result: EndpointResult) -> EndpointResult:
        if result.failure is None:
            return result
        failure = explained(self.client.config, result.endpoint, result.failure)
        return replace(result, failure=failure)


@contextmanager
def call_errors(code: int = EXIT_FAILED, text: str = "{}") -> Iterator[None]:
    """Convert a failed call to CommandFailed with the exit `code`. In `text`, `{}` stands for the
    call's error."""
    try:
        yield
    except CallFailed as failure:
        raise CommandFailed(text.format(failure_text(failure)), code, failure.endpoint) from None


def failure_text(failure: CallFailed) -> str:
    """Return a member's error as etcdctl prints it. If no member has responded, return the address
    and the cause."""
    if failure.message.startswith(("etcdserver: ", "auth: ")):
        return failure.message
    if is_member_at_fault(failure):
        text = f"{failure.endpoint}: {failure.reason}"
        if failure.reason == "timed out":  # scripts for etcdctl match this text
            text += " (context deadline exceeded)"
        if failure.is_outcome_unknown:
            text += "; the write may have been applied"
        return text
    return f"rpc error: code = {failure.code.go_name} desc = {failure.message}"


def failure_cause(failure: CallFailed) -> str:
    """Return the error text of a failed call, without the endpoint's address in front."""
    return failure_text(failure).removeprefix(f"{failure.endpoint}: ")


def print_advice(message: str) -> None:
    """Print the hints for the error `message` to standard error, if there are any."""
    context = click.get_current_context(silent=True)  # None in other threads
    for line in advice_for(message, context.obj.command if context else ""):
        print(line, file=sys.stderr)


def connect_to_all_members(settings: CtlSettings) -> Connection:
    """Connect to every member, for requests that a member answers only for its own clients.

    The connection uses `cluster_endpoints`, except those that respond with another cluster ID.

    Raises `CommandFailed` if the settings are invalid or signing in fails, and `CallFailed` if the
    members can't be listed."""
    connection = Connection(settings)
    member_list = connection.client.list_members(serializable=True)
    if len(member_list.members) == 1:
        return connection
    endpoints = cluster_endpoints(connection.client.config.endpoints, member_list.members)
    urls = list(map(str, endpoints))
    results = Connection(settings, urls).fan_out(
        lambda stubs: stubs.cluster.MemberList, rpc_pb2.MemberListRequest()
    )
    cluster_urls = [
        url
        for url, result in zip(urls, results, strict=True)
        if result.response is None
        or result.response.header.cluster_id == member_list.header.cluster_id
    ]
    responding_ids = {result.response.header.member_id for result in results if result.response}
    for member in member_list.members:
        if member.ID not in responding_ids and not member.isLearner:  # learners reject MemberList
            text = _absence_text(member, endpoints)
            print(f"Warning: {text}; the result may be incomplete", file=sys.stderr)
    return Connection(settings, cluster_urls)


def _absence_text(member: rpc_pb2.Member, asked: Sequence[Endpoint]) -> str:
    name = member.name or f"{member.ID:x}"
    urls = ", ".join(member.clientURLs)
    if urls and set(asked).isdisjoint(parsed_urls(member.clientURLs)):
        return (
            f"{name} wasn't asked at {urls}, because a URL without TLS or on localhost may be "
            "unsafe. Add the member's address to --endpoints"
        )
    return f"{name} doesn't answer at {urls or 'any address'}"


def endpoint_texts(settings: CtlSettings) -> list[str]:
    """Return the endpoints from DNS if discovery is enabled, otherwise from the command line.
    Raises `CommandFailed` if there are none."""
    if not settings.discovery_srv:
        if not settings.endpoints:
            raise CommandFailed("--endpoints is empty; a cluster needs at least one endpoint")
        if "endpoints" not in settings.given:
            require_readable_defaults()
        return list(settings.endpoints)
    from kvserver.discovery.srv import SystemDns, client_endpoints  # slow to import

    try:
        return client_endpoints(
            settings.discovery_srv,
            settings.discovery_srv_name,
            SystemDns(),
            accepts_http=settings.insecure_discovery,
            warn=lambda text: print(text, file=sys.stderr),
        )
    except LookupError as error:
        raise CommandFailed(str(error.args[0])) from None


def client_config(settings: CtlSettings, endpoints: Iterable[str]) -> ClientConfig:
    """Build the client configuration from the global options. Raises CommandFailed for a malformed
    endpoint or an unreadable file."""
    for name in ("cert", "key", "cacert"):
        if name in settings.given and not getattr(settings, name):
            bad_arguments(f"empty string is passed to --{name} option")
    prefers_tls = flags_prefer_tls(
        insecure_transport=settings.insecure_transport,
        skips_verification=settings.insecure_skip_tls_verify,
        tls_files=(settings.cacert, settings.cert, settings.key),
    )
    try:
        parsed = tuple(Endpoint.of_flag(text, prefers_tls=prefers_tls) for text in endpoints)
    except ValueError as error:
        bad_arguments(str(error))
    ca_file = "" if settings.insecure_skip_tls_verify else settings.cacert
    authority = _read_file(ca_file)
    names: ExpectedNames = ()
    if settings.insecure_skip_tls_verify and any(endpoint.is_tls for endpoint in parsed):
        authority, names = _trust_any_certificate(parsed, settings.dial_timeout)
    user, password = credentials(settings.user, settings.password, "Password")
    # Remember the password, so that the command's next connection doesn't prompt again.
    if user and password:
        settings.user = user
        settings.password = password
    return ClientConfig(
        parsed,
        tls_ca=authority,
        tls_certificate=_read_file(settings.cert),
        tls_key=_read_file(settings.key),
        tls_files=(ca_file, settings.cert, settings.key),
        tls_endpoint_names=names,
        user=user,
        password=password,
        token=settings.auth_jwt_token or None,
        timeout_seconds=settings.command_timeout,
        waits_for_ready=True,
        connect_seconds=settings.dial_timeout,
        receive_bytes_max=min(settings.max_recv_bytes or GRPC_BYTES_MAX, GRPC_BYTES_MAX),
        send_bytes_max=min(settings.max_request_bytes or SEND_BYTES_MAX, GRPC_BYTES_MAX),
        keepalive_seconds=max(settings.keepalive_time, KEEPALIVE_SECONDS_MIN),
        keepalive_timeout_seconds=settings.keepalive_timeout,
    )


def credentials(user: str, password: str, prompt: str) -> tuple[str | None, str | None]:
    """Split `NAME[:PASSWORD]` into name and password, and prompt for a missing password."""
    if not user:
        return None, None
    if password:
        return user, password
    name, colon, password = user.partition(":")
    return name, password if colon else ask_password(prompt)


def ask_password(prompt: str, default: str | None = None) -> str:
    """Prompt for a password on the terminal or, without one, read a line of standard input."""
    # `unwinding_on_signals` lets Ctrl-C turn the terminal's echo on again.
    with unwinding_on_signals(), warnings.catch_warnings(action="error", category=GetPassWarning):
        try:
            return str(click.prompt(prompt, default, hide_input=True, show_default=False))
        except GetPassWarning:
            if password := sys.stdin.readline().removesuffix("\n"):
                return password
        except click.Abort:  # the end of the input
            pass
    bad_arguments("no password was entered; type it in a terminal, or pass it on standard input")


def _read_file(path: str) -> bytes | None:
    if not path:
        return None
    try:
        return Path(path).read_bytes()
    except OSError as error:
        bad_arguments(f"open {path}: {os_reason(error)}")


def with_members_trusted(client: Client) -> Client:
    """Return a client that also trusts the certificates at the members' advertised URLs, for
    `--insecure-skip-tls-verify`. Return `client` itself if the member list can't be read."""
    config = client.config
    if not any(endpoint.is_tls for endpoint in config.endpoints):
        return client
    try:
        members = client.list_members(serializable=True).members
    except CallFailed:
        return client
    urls = [url for member in members for url in member.clientURLs]
    endpoints = [*config.endpoints, *MemberUrls(config.endpoints, urls).usable(urls)]
    secured = [endpoint for endpoint in dict.fromkeys(endpoints) if endpoint.is_tls]
    authority, names = _trust_any_certificate(secured, config.connect_seconds)
    client.close()
    return Client(replace(config, tls_ca=authority, tls_endpoint_names=names))


def _trust_any_certificate(
    endpoints: Sequence[Endpoint], seconds: float
) -> tuple[bytes, ExpectedNames]:
    from kvserver.discovery.insecure_tls import fetch_certificates_to_trust  # slow to import

    try:
        return fetch_certificates_to_trust(endpoints, seconds)
    except FatalError as error:
        cause = str(error).removeprefix("discovery failed: ")
        raise CommandFailed(
            f"{', '.join(map(str, endpoints))}: {cause}", EXIT_BAD_CONNECTION
        ) from None


def member_endpoints(settings: CtlSettings) -> list[str]:
    """Return the endpoints given on the command line, or with `--cluster` those of all members.
    Raises `CommandFailed` if a member could be called only by sending credentials without TLS."""
    if not settings.cluster:
        return endpoint_texts(settings)
    client = Connection(settings).client
    with call_errors(text="failed to fetch endpoints from etcd cluster member list: {}"):
        members = client.list_members().members
    return [url for member in members for url in _urls_for_credentials(client.config, member)]


def _urls_for_credentials(config: ClientConfig, member: rpc_pb2.Member) -> Sequence[str]:
    if not (config.user or config.token):
        return member.clientURLs
    is_safe = MemberUrls(config.endpoints).keeps_encryption
    urls = [url for url in member.clientURLs if all(map(is_safe, parsed_urls([url])))]
    if member.clientURLs and not urls:
        raise CommandFailed(
            f"{member.name} has no client URL with TLS, so --cluster would send your credentials "
            f"unencrypted to {member.clientURLs[0]}. List the members in --endpoints instead"
        )
    return urls


def parse_id(text: str, error: str, *, is_signed: bool = False) -> int:
    """Parse a hexadecimal ID. If `text` is invalid, raise `CommandFailed` with the message `error`,
    in which `{}` is replaced by the reason."""
    function = "ParseInt" if is_signed else "ParseUint"
    pattern = r"[+-]?[0-9a-fA-F]+" if is_signed else r"[0-9a-fA-F]+"
    limit = 2**63 if is_signed else 2**64
    reason = ""
    if not re.fullmatch(pattern, text):
        reason = "invalid syntax"
    elif not -(2**63) <= int(text, 16) < limit:
        reason = "value out of range"
    if reason:
        bad_arguments(error.format(f'strconv.{function}: parsing "{text}": {reason}'))
    return int(text, 16)
