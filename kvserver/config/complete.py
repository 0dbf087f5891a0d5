"""Builds a validated `Config` from the user's options, adding defaults and derived values."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import urlsplit

from kvserver.config.config import Config
from kvserver.config.errors import ConfigError
from kvserver.config.flags import FLAGS
from kvserver.config.validate import validate
from kvserver.config.values import check_url, resolve_gates
from kvserver.platform.durations import parse_duration

ANY_HOSTS = ("0.0.0.0", "::")
DEFAULT_NAME = "default"


def complete(given: Mapping[str, Any], default_host: Callable[[], str] = str) -> Config:
    """Build a `Config` from `given`, which maps flag names to the values that the user has set. The
    other flags get their defaults. Raises `ConfigError` if the result is invalid.

    `default_host` returns the address of this machine's default route, or "".
    """
    values = {name: flag.kind.parse(flag.default) for name, flag in FLAGS.items()}
    values.update(given)
    values["feature-gates"] = resolve_gates(values["feature-gates"])
    values["data-dir"] = values["data-dir"] or f"{values['name']}.etcd"
    values["log-level"] = values["log-level"].lower() or "info"
    values["log-format"] = values["log-format"] or "json"
    _advertise_default_host(values, given, default_host)
    values["initial-cluster"] = _initial_cluster(values, given)
    fields = {FLAGS[name].field: value for name, value in values.items()}
    fields["auto_compaction_seconds"], fields["auto_compaction_revisions"] = _parse_auto_compaction(
        values["auto-compaction-mode"], values["auto-compaction-retention"]
    )
    config = Config(explicit=frozenset(given) - {"config-file"}, **fields)
    validate(config)
    return config


def _advertise_default_host(
    values: dict[str, Any], given: Mapping[str, Any], default_host: Callable[[], str]
) -> None:
    """Advertise the address of the default route instead of localhost if the server listens on
    all addresses (spec/config.md §4)."""
    for advertise_flag, listen_flag in (
        ("initial-advertise-peer-urls", "listen-peer-urls"),
        ("advertise-client-urls", "listen-client-urls"),
    ):
        wildcard_urls = [url for url in values[listen_flag] if urlsplit(url).hostname in ANY_HOSTS]
        if advertise_flag in given or not wildcard_urls:
            continue
        host = default_host()
        if host:
            url_host = f"[{host}]" if ":" in host else host
            parts = urlsplit(wildcard_urls[0])
            values[advertise_flag] = (f"{parts.scheme}://{url_host}:{parts.port}",)


def _initial_cluster(
    values: Mapping[str, Any], given: Mapping[str, Any]
) -> dict[str, tuple[str, ...]]:
    text = values["initial-cluster"]
    if text or "initial-cluster" in given:
        return parse_initial_cluster(text)
    if values["discovery-srv"] or values["discovery-endpoints"]:
        return {}
    return {values["name"] or DEFAULT_NAME: values["initial-advertise-peer-urls"]}


def parse_initial_cluster(text: str) -> dict[str, tuple[str, ...]]:
    """Parse `name=url,name=url`. A name may have several URLs, each in its own pair. Raises
    `ConfigError` for an invalid URL."""
    urls_by_name: dict[str, list[str]] = {}
    for part in text.split(","):
        pair = part.strip()
        if not pair:
            continue
        name, _, url = pair.partition("=")
        try:
            urls_by_name.setdefault(name, []).append(check_url(url))
        except ValueError as error:
            raise ConfigError(f"error setting up initial cluster: {error}") from None
    return {name: tuple(sorted(urls)) for name, urls in urls_by_name.items()}


def _parse_auto_compaction(mode: str, retention: str) -> tuple[float, int]:
    """Parse the auto-compaction flags (spec/config.md §2.7). Return how much history to keep, as
    (seconds, 0) or (0, revisions). In the periodic mode, a number without a unit means hours."""
    if mode not in ("periodic", "revision"):
        raise ConfigError(
            f'unknown auto-compaction-mode "{mode}"' if mode else "undefined auto-compaction-mode"
        )
    if not retention:
        return 0.0, 0
    if re.fullmatch(r"\+?\d+", retention):
        number = int(retention)
        return (number * 3600.0, 0) if mode == "periodic" else (0.0, number)
    try:
        seconds = parse_duration(retention)
    except ValueError as error:
        raise ConfigError(f"error parsing CompactionRetention: {error}") from None
    if seconds < 0:
        raise ConfigError(f'error parsing CompactionRetention: negative value "{retention}"')
    # Reject a duration in this mode. etcd accepts it, and keeps one revision per nanosecond.
    if mode == "revision":
        raise ConfigError(
            "error parsing CompactionRetention: --auto-compaction-mode=revision needs a number "
            f'of revisions, not "{retention}"'
        )
    return seconds, 0
