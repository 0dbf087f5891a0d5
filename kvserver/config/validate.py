"""Checks that the values of a configuration fit together.

If etcd has the same check, the message is copied from etcd, including its spelling mistakes
(spec/config.md §4)."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from urllib.parse import urlsplit

from kvserver.config.config import Config
from kvserver.config.errors import ConfigError
from kvserver.limits import MEMORY_BUDGET_BYTES_MIN
from kvserver.observability.logs import LEVELS
from kvserver.platform.durations import format_duration
from kvserver.tls.ciphers import CIPHER_SUITES, HTTP2_REQUIRED

ELECTION_MILLISECONDS_MAX = 50_000
RECOMMENDED_REQUEST_BYTES_MAX = 10 * 1024 * 1024
BCRYPT_COSTS = range(4, 32)
TRACING_SAMPLES_PER_MILLION_MAX = 1_000_000
TLS_VERSIONS = ("TLS1.2", "TLS1.3")


def validate(config: Config) -> None:
    """Check the configuration. Raises `ConfigError` for the first error."""
    _check_removed(config)
    _check_urls(config)
    _check_bootstrap(config)
    _check_timing(config)
    _check_retention(config)
    _check_tls(config)
    _check_certificates(config)
    _check_gates(config)
    _check_logging(config)
    _check_tracing(config)
    _reject_if(
        0 < config.memory_budget_bytes < MEMORY_BUDGET_BYTES_MIN,
        f"--memory-budget-bytes must be at least {MEMORY_BUDGET_BYTES_MIN} (1 MiB), "
        "or 0 for the default",
    )


def _reject_if(condition: object, message: str) -> None:
    if condition:
        raise ConfigError(message)


def _check_removed(config: Config) -> None:
    _reject_if(
        config.discovery_fallback == "proxy",
        'v2 proxy is deprecated, and --discovery-fallback can\'t be configured as "proxy"',
    )


def _check_urls(config: Config) -> None:
    for urls in (
        config.listen_peer_urls,
        config.listen_client_urls,
        config.listen_client_http_urls,
        config.listen_metrics_urls,
    ):
        for url in urls:
            _check_binding(url)
    for url in config.initial_advertise_peer_urls:
        reason = _empty_host_message(url)
        _reject_if(
            reason,
            f'--initial-advertise-peer-urls "{url}" must be "host:port" ({reason})',
        )
    for url in config.advertise_client_urls:
        reason = _empty_host_message(url)
        _reject_if(
            reason,
            f'--advertise-client-urls "{url}" must be in the format "host:port", '
            f'"unix:/path/to/socket" or "unixs:/path/to/socket" ({reason})',
        )
    # As in etcd, only a config file may set the listen URLs without the advertised URLs.
    _reject_if(
        config.is_explicit("listen-client-urls")
        and not config.config_file
        and not config.is_explicit("advertise-client-urls"),
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    )


def _check_binding(url: str) -> None:
    parts = urlsplit(url)
    if parts.scheme in ("unix", "unixs") or parts.hostname == "localhost":
        return
    try:
        ipaddress.ip_address(parts.hostname or "")
    except ValueError:
        raise ConfigError(f"expected IP in URL for binding ({url})") from None


def _empty_host_message(url: str) -> str:
    """Return an error message if the URL needs a host but has none, otherwise ""."""
    parts = urlsplit(url)
    if parts.scheme in ("unix", "unixs") or parts.hostname:
        return ""
    return f"unexpected empty host ({url})"


def _check_bootstrap(config: Config) -> None:
    bootstrap_modes = [
        config.is_explicit("initial-cluster") and bool(config.initial_cluster),
        bool(config.discovery_srv),
        bool(config.discovery_endpoints),
    ]
    _reject_if(
        bootstrap_modes.count(True) > 1,
        'multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", '
        '"discovery-endpoints" or "discovery-srv"',
    )
    _reject_if(
        bool(config.discovery_token) != bool(config.discovery_endpoints),
        "both --discovery-token and --discovery-endpoints must be set",
    )
    _reject_if(
        "" in config.discovery_endpoints,
        "--discovery-endpoints must not contain empty endpoints",
    )


def _check_timing(config: Config) -> None:
    heartbeat = config.heartbeat_interval
    election = config.election_timeout
    _reject_if(heartbeat == 0, f"--heartbeat-interval must be >0 (set to {heartbeat}ms)")
    _reject_if(election == 0, f"--election-timeout must be >0 (set to {election}ms)")
    _reject_if(
        5 * heartbeat > election,
        f"--election-timeout[{election}ms] should be at least as 5 times as "
        f"--heartbeat-interval[{heartbeat}ms]",
    )
    _reject_if(
        election > ELECTION_MILLISECONDS_MAX,
        f"--election-timeout[{election}ms] is too long, and should be set less than "
        f"{ELECTION_MILLISECONDS_MAX}ms",
    )
    formatted = format_duration(config.compact_hash_check_time)
    _reject_if(
        config.compact_hash_check_time <= 0,
        f"--compact-hash-check-time must be >0 (set to {formatted})",
    )


def _check_retention(config: Config) -> None:
    flag = "--auto-compaction-retention-min"
    shortest = config.auto_compaction_retention_min
    _reject_if(shortest and shortest < 1, f"{flag} must be at least 1s, or 0 to turn it off")
    _reject_if(
        shortest and config.auto_compaction_revisions,
        f"{flag} needs --auto-compaction-mode=periodic",
    )
    _reject_if(
        0 < config.auto_compaction_seconds < shortest,
        f"{flag} must not be longer than --auto-compaction-retention",
    )


def _check_tls(config: Config) -> None:
    _reject_if(
        config.gateway_cert_auth and not config.client_cert_auth,
        "--gateway-cert-auth needs --client-cert-auth",
    )
    version_min = config.tls_min_version
    version_max = config.tls_max_version
    for version in filter(None, (version_min, version_max)):
        _reject_if(
            version not in TLS_VERSIONS,
            f'unexpected TLS version "{version}" (must be one of: {", ".join(TLS_VERSIONS)})',
        )
    _reject_if(
        version_max and version_min > version_max,
        f"min version ({version_min}) is greater than max version ({version_max})",
    )
    for suite in config.cipher_suites:
        _reject_if(suite not in CIPHER_SUITES, f'unexpected TLS cipher suite "{suite}"')
    _reject_if(
        config.cipher_suites and version_min == "TLS1.3",
        "cipher suites cannot be configured when only TLS1.3 is enabled",
    )
    _reject_if(
        config.cipher_suites and HTTP2_REQUIRED.isdisjoint(config.cipher_suites),
        "http2: TLSConfig.CipherSuites is missing an HTTP/2-required AES_128_GCM_SHA256 cipher "
        f"(need at least one of {' or '.join(sorted(HTTP2_REQUIRED, reverse=True))}).",
    )
    for urls, names, hosts in (
        (
            config.listen_client_urls,
            config.client_cert_allowed_cn,
            config.client_cert_allowed_hostname,
        ),
        (config.listen_peer_urls, config.peer_cert_allowed_cn, config.peer_cert_allowed_hostname),
    ):
        _reject_if(
            names and hosts and any(_is_tls(url) for url in urls),
            f"AllowedCNs and AllowedHostnames are mutually exclusive (cns={list(names)}, "
            f"hostnames={list(hosts)})",
        )


def _is_tls(url: str) -> bool:
    return urlsplit(url).scheme in ("https", "unixs")


def _check_certificates(config: Config) -> None:
    has_client_key_pair = bool(config.cert_file or config.key_file) or config.auto_tls
    has_peer_key_pair = bool(config.peer_cert_file or config.peer_key_file) or config.peer_auto_tls
    client_urls = (
        *config.listen_client_urls,
        *config.listen_client_http_urls,
        *config.listen_metrics_urls,
    )
    for urls, has_key_pair, kind, prefix in (
        (config.listen_peer_urls, has_peer_key_pair, "peer", "peer-"),
        (client_urls, has_client_key_pair, "client", ""),
    ):
        for url in urls:
            _reject_if(
                _is_tls(url) and not has_key_pair,
                f"TLS key/cert (--{prefix}cert-file, --{prefix}key-file) must be provided for "
                f"{kind} url {url} with HTTPS scheme",
            )
        requires_certificates = config.peer_client_cert_auth if prefix else config.client_cert_auth
        _reject_if(
            requires_certificates and not any(map(_is_tls, urls)),
            f"--{prefix}client-cert-auth has no effect, because no URL in --listen-{kind}-urls "
            "begins with https://, so anyone could connect without a certificate. Use https:// "
            f"URLs, or remove --{prefix}client-cert-auth until you do",
        )


def _check_gates(config: Config) -> None:
    _reject_if(
        config.has_feature("LeaseCheckpointPersist") and not config.has_feature("LeaseCheckpoint"),
        "enabling feature gate LeaseCheckpointPersist requires enabling feature gate "
        "LeaseCheckpoint",
    )


def _check_logging(config: Config) -> None:
    _reject_if(config.logger == "capnslog", "--logger=capnslog is removed in v3.5")
    _reject_if(config.logger != "zap", f'unknown logger option "{config.logger}"')
    _reject_if(config.log_level not in LEVELS, f'unrecognized level: "{config.log_level}"')
    _reject_if(
        config.log_format not in ("json", "console"),
        f"unknown log format: {config.log_format}, supported values json, console",
    )
    outputs = config.log_outputs
    _reject_if(
        "default" in outputs and len(outputs) > 1,
        'multi logoutput for "default" is not supported yet',
    )
    formatted = " ".join(f'"{output}"' for output in sorted(outputs))
    _reject_if(
        "systemd/journal" in outputs and len(outputs) > 1,
        f"running with systemd/journal but other '--log-outputs' values ([{formatted}]) are "
        "configured with 'default'; override 'default' value with something else",
    )


def _check_tracing(config: Config) -> None:
    if not config.enable_distributed_tracing:
        return
    rate = config.distributed_tracing_sampling_rate
    message = "distributed tracing configurition is not valid: (tracing sampling rate must be "
    _reject_if(rate < 0, f"{message}positive)")
    limit = TRACING_SAMPLES_PER_MILLION_MAX
    _reject_if(rate > limit, f"{message}less than {limit})")


def warnings(config: Config) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield a warning for each value that is valid but probably unintended. A warning consists of a
    log message and its fields."""
    if config.max_request_bytes > RECOMMENDED_REQUEST_BYTES_MAX:
        yield "exceeded recommended request limit", {"max_request_bytes": config.max_request_bytes}
    if config.bcrypt_cost not in BCRYPT_COSTS:
        fields: dict[str, object] = {"given_cost": config.bcrypt_cost}
        yield "--bcrypt-cost must be between 4 and 31; using the default", fields
    if not config.is_explicit("data-dir"):
        yield "'data-dir' was empty; using default", {"data_dir": config.data_dir}
    yield from _ignored_tls_warnings(
        config.listen_client_urls,
        bool(config.cert_file or config.key_file),
        "--client-cert-auth" if config.client_cert_auth else "",
    )
    yield from _ignored_tls_warnings(
        config.listen_peer_urls,
        bool(config.peer_cert_file or config.peer_key_file),
        "--peer-client-cert-auth" if config.peer_client_cert_auth else "",
    )


def _ignored_tls_warnings(
    urls: tuple[str, ...], has_tls_files: bool, auth_flag: str
) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield warnings for TLS settings that have no effect on a URL without TLS. `auth_flag` names
    the flag that requires client certificates, or is "" if that flag is off."""
    for url in urls:
        if urlsplit(url).scheme not in ("http", "unix"):
            continue
        if has_tls_files:
            message = "scheme is HTTP while key and cert files are present; ignoring them"
            yield message, {"url": url}
        if auth_flag:
            yield f"scheme is HTTP while {auth_flag} is enabled; ignored", {"url": url}
