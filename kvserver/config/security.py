"""Finds settings that leave a member open.

A member refuses to start if the administrator has asked for client certificates, but none would
ever be required. It only reports an address without protection, because containers need those."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from kvserver.config.config import Config
from kvserver.config.errors import ConfigError
from kvserver.config.flags import FLAGS, environment_name
from kvserver.config.sources import Options
from kvserver.config.values import BOOL
from kvserver.observability.logs import Logger
from kvserver.platform.url_resolution import is_on_network

CERT_AUTH = "client-cert-auth"
PREFIXES = ("", "peer-")
"""The prefixes of the TLS flags for the client port and for the peer port."""


def refuse_ignored_cert_auth(
    file: Options, arguments: Options, environment: Mapping[str, str]
) -> None:
    """Raise `ConfigError` if client certificates are requested in a place that a member with the
    configuration `file` ignores, and the file itself doesn't require them."""
    for prefix in PREFIXES:
        flag = prefix + CERT_AUTH
        if file.values.get(flag) or file.values.get(f"{prefix}trusted-ca-file"):
            continue
        variable = environment_name(flag)
        ignored = {
            f"--{flag} is ignored because of --config-file": arguments.values.get(flag),
            f"{variable} is ignored because of --config-file": environment.get(variable),
        }
        for key, value in _flattened(file.unknown_keys):
            letters = re.sub("[-_]", "", key.casefold())
            if letters.endswith("clientcertauth") and ("peer" in letters) == bool(prefix):
                ignored[f"the configuration file has the unknown key {key}"] = value
        for problem, value in ignored.items():
            if _is_true(value):
                section = FLAGS[flag].file_key.partition(".")[0]
                raise ConfigError(
                    f"{problem}, so anyone could connect without a certificate. In the "
                    f"configuration file, set {CERT_AUTH} and trusted-ca-file under {section}, or "
                    "remove the ignored setting"
                )


def _flattened(unknown_keys: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the unknown keys, and the keys of sections with a misspelled name."""
    for key, value in unknown_keys.items():
        if isinstance(value, Mapping):
            yield from ((f"{key}.{name}", inner) for name, inner in value.items())
        else:
            yield key, value


def _is_true(value: object) -> bool:
    if isinstance(value, str):
        with suppress(ValueError):
            return bool(BOOL.parse(value))
    return value in (True, "y", "Y")


class OpenUrl(NamedTuple):
    """A listen URL at which other machines can connect without a certificate."""

    port: str
    """Either "client" or "peer"."""
    url: str


def open_urls(config: Config) -> list[OpenUrl]:
    client_urls = (*config.listen_client_urls, *config.listen_client_http_urls)
    checks_clients = config.client_cert_auth or config.trusted_ca_file
    checks_peers = config.peer_client_cert_auth or config.peer_trusted_ca_file
    return [
        OpenUrl(port, url)
        for port, urls, checks_certificates in (
            ("client", client_urls, checks_clients),
            ("peer", config.listen_peer_urls, checks_peers),
        )
        for url in dict.fromkeys(urls)
        if is_on_network(url) and not (checks_certificates and url.startswith("https"))
    ]


def warn_of_open_urls(config: Config, log: Logger, *, is_auth_enabled: bool) -> None:
    for port, url in open_urls(config):
        if not url.startswith("https"):
            advice = "Set up TLS; see `kvctl guide tls`"
            log.warn(f"{port} traffic crosses the network unencrypted", url=url, advice=advice)
        if port == "peer":
            log.warn(
                "anyone who can reach this URL can act as a member, and bypass authentication",
                url=url,
                advice="Use https:// with --peer-trusted-ca-file; see `kvctl guide tls`",
            )
        elif not is_auth_enabled:
            log.warn(
                "anyone who can reach this URL can read and change all keys",
                url=url,
                advice="Enable authentication; see `kvctl guide users`",
            )
