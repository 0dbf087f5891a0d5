"""Finds the initial members with the help of another cluster (v3 discovery, spec/cluster.md §8.2).

An administrator first stores the size of the new cluster in that other cluster, which is called the
discovery cluster or registry. Every member then registers itself there and waits for the others.
The members that register first form the cluster, and any further member gets an error. A
registration can be retried safely, because it always writes the same bytes."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from kvserver.client import CallFailed, Client, ClientConfig, Endpoint
from kvserver.client.config import ExpectedNames, flags_prefer_tls
from kvserver.client.key_ranges import prefix_end
from kvserver.client.resumable_watch import Events, ResumableWatch, Resuming
from kvserver.config import Config, ConfigError
from kvserver.config.complete import parse_initial_cluster
from kvserver.discovery.insecure_tls import fetch_certificates_to_trust
from kvserver.errors import FatalError
from kvserver.membership.ids import format_id, member_id
from kvserver.proto import kv_pb2, rpc_pb2

ROOT = "/_etcd/registry"
RETRY_DOUBLINGS_MAX = 8
KEEPALIVE_SECONDS_MIN = 10.0
"""The shortest interval between gRPC keepalive pings. The server disconnects a client that pings
more often (spec/wire-api.md §3.3)."""
LogFunction = Callable[..., None]
T = TypeVar("T")


class Registry:
    """A client of the discovery cluster, in which the members of a new cluster register under a
    shared token. Its methods block, and retry until the discovery cluster responds."""

    def __init__(
        self,
        config: ClientConfig,
        token: str,
        request_seconds: float,
        warn: LogFunction,
        pause: Callable[[float], object] | None = None,
    ) -> None:
        self._client = Client(config).with_options(timeout_seconds=request_seconds)
        self._prefix = f"{ROOT}/{token}"
        self._members_prefix = f"{self._prefix}/members/".encode()
        self._warn = warn
        self._pause = pause or threading.Event().wait

    def close(self) -> None:
        self._client.close()

    def size(self) -> int:
        """Read the expected size of the new cluster from the discovery cluster. Raises `FatalError`
        if the size is missing or isn't a positive number."""
        response = self._retry(lambda: self._client.range(f"{self._prefix}/_config/size"))
        if not response.kvs:
            raise FatalError("discovery: size key not found")
        try:
            size = int(response.kvs[0].value)
        except ValueError:
            size = 0
        if size <= 0:
            raise FatalError("discovery: size key is bad")
        return size

    def members(self) -> tuple[list[Any], int]:
        """Return the members' registrations, oldest first, and the revision of the read."""
        response = self._retry(
            lambda: self._client.range(self._members_prefix, prefix=True, sort_by="create")
        )
        return list(response.kvs), response.header.revision

    def register(self, local_id: int, contents: str) -> None:
        self._retry(lambda: self._client.put(self.key_of(local_id), contents))

    def watch_registrations(self, revision: int) -> Iterable[Any]:
        """Yield the key-values of members that register after `revision`. Raises `FatalError` if
        the watch can't be resumed."""
        request = rpc_pb2.WatchCreateRequest(
            key=self._members_prefix, range_end=prefix_end(self._members_prefix)
        )
        watch = ResumableWatch(self._client.transport, request, start=revision + 1)
        try:
            for item in watch:
                if isinstance(item, Resuming):
                    self._warn(
                        "the discovery watch was interrupted; retrying", error=str(item.error)
                    )
                elif isinstance(item, Events):
                    for event in item.events:
                        is_new = event.kv.create_revision == event.kv.mod_revision
                        if event.type == kv_pb2.Event.PUT and is_new:
                            yield event.kv
        except CallFailed as failure:
            raise FatalError(f"discovery failed: {failure}") from None
        finally:
            watch.close()

    def key_of(self, local_id: int) -> bytes:
        return self._members_prefix + format_id(local_id).encode()

    def _retry(self, call: Callable[[], T]) -> T:
        """Repeat `call` until the discovery cluster responds; it may still be starting."""
        attempt = 0
        while True:
            try:
                return call()
            except CallFailed as failure:
                seconds = float(2 ** min(attempt, RETRY_DOUBLINGS_MAX))
                self._warn(
                    "cannot reach the discovery endpoints; retrying",
                    retry_seconds=seconds,
                    error=str(failure),
                )
            attempt += 1
            self._pause(seconds)


def register_and_wait(
    registry: Registry, name: str, urls: Iterable[str], token: str, info: LogFunction
) -> Mapping[str, tuple[str, ...]]:
    """Register this member in the discovery cluster, and wait until enough members have registered.
    Return their peer URLs by name. Raises `FatalError` if other members have already taken all
    places."""
    urls = tuple(urls)
    local_id = member_id(urls, token)
    local_key = registry.key_of(local_id)
    size = registry.size()
    members, _ = registry.members()
    if local_key not in _keys(members[:size]):
        if len(members) >= size:
            raise FatalError("discovery: cluster is full")
        registry.register(local_id, ",".join(f"{name}={url}" for url in urls))
    members, revision = registry.members()
    members = members[:size]
    info("found peers from discovery service", found_peers=len(members), size=size)
    if len(members) < size:
        for registration in registry.watch_registrations(revision):
            if registration.key not in _keys(members):
                members.append(registration)
                info("found a peer from discovery service", found_peer=registration.value.decode())
            if len(members) == size:
                break
    if local_key not in _keys(members):
        raise FatalError("discovery: cluster is full")
    return _cluster(members)


def _keys(members: Iterable[Any]) -> set[bytes]:
    return {member.key for member in members}


def _cluster(members: Iterable[Any]) -> Mapping[str, tuple[str, ...]]:
    """Parse the members' registrations like the value of `--initial-cluster`."""
    try:
        return parse_initial_cluster(",".join(member.value.decode() for member in members))
    except (ConfigError, UnicodeDecodeError) as error:
        raise FatalError(
            f"discovery: a registration is not a valid name=url pair: {error}"
        ) from None


# -- client configuration


def client_config(config: Config) -> ClientConfig:
    """Build the client configuration from the `--discovery-…` flags. Raises `FatalError` if a flag
    is invalid, or if a certificate or key can't be read."""
    prefers_tls = flags_prefer_tls(
        insecure_transport=config.discovery_insecure_transport,
        skips_verification=config.discovery_insecure_skip_tls_verify,
        tls_files=(config.discovery_cacert, config.discovery_cert, config.discovery_key),
    )
    try:
        endpoints = tuple(
            Endpoint.of_flag(text, prefers_tls=prefers_tls) for text in config.discovery_endpoints
        )
    except ValueError as error:
        raise FatalError(f"--discovery-endpoints: {error}") from None
    authority = _read(config.discovery_cacert)
    names: ExpectedNames = ()
    if config.discovery_insecure_skip_tls_verify and any(endpoint.is_tls for endpoint in endpoints):
        authority, names = fetch_certificates_to_trust(endpoints, config.discovery_dial_timeout)
    try:
        return ClientConfig(
            endpoints,
            tls_ca=authority,
            tls_certificate=_read(config.discovery_cert),
            tls_key=_read(config.discovery_key),
            tls_endpoint_names=names,
            user=config.discovery_user or None,
            password=config.discovery_password or None,
            connect_seconds=config.discovery_dial_timeout,
            keepalive_seconds=max(config.discovery_keepalive_time, KEEPALIVE_SECONDS_MIN),
            keepalive_timeout_seconds=config.discovery_keepalive_timeout,
        )
    except ValueError as error:
        raise FatalError(f"discovery: {error}") from None


def _read(path: str) -> bytes | None:
    if not path:
        return None
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise FatalError(f"open {path}: {(error.strerror or str(error)).lower()}") from None
