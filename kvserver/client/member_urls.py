"""Decides at which of their advertised client URLs a client may call the members."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from kvserver.client.config import Endpoint
from kvserver.proto import rpc_pb2

LOCAL_HOSTS = frozenset({"localhost", "127.0.0.1", "::1", "0.0.0.0", "::"})


class MemberUrls:
    """The rules for a client with the endpoints `configured`, which it may always use:

    - If one of them has TLS, URLs without TLS are skipped, so that credentials stay encrypted.
    - A localhost URL is skipped, unless the cluster is known to run on this machine. Through a
      tunnel, it could lead to a local server, which has the same IDs if it has the same flags."""

    def __init__(self, configured: Sequence[Endpoint], cluster_urls: Iterable[str] = ()) -> None:
        self._configured = configured
        self._is_local = any(endpoint.is_socket for endpoint in configured)
        self.learn(cluster_urls)

    def learn(self, cluster_urls: Iterable[str]) -> None:
        """Note the URLs of all members. They may show that the cluster runs on this machine."""
        if _local_ports(self._configured) & _local_ports(parsed_urls(cluster_urls)):
            self._is_local = True

    def keeps_encryption(self, endpoint: Endpoint) -> bool:
        """Whether the client may send a password or a token to `endpoint`."""
        needs_tls = any(other.is_tls for other in self._configured)
        return endpoint.is_tls or not needs_tls or endpoint in self._configured

    def usable(self, urls: Sequence[str]) -> list[Endpoint]:
        """Return the endpoints of those advertised `urls` that the client may call."""
        known = [endpoint for endpoint in self._configured if str(endpoint) in urls]
        return known + [
            endpoint
            for endpoint in parsed_urls(urls)
            if self.keeps_encryption(endpoint)
            if self._is_local or endpoint.host not in LOCAL_HOSTS
        ]


def cluster_endpoints(
    configured: Sequence[Endpoint], members: Sequence[rpc_pb2.Member]
) -> list[Endpoint]:
    """Return the configured endpoints, followed by the usable URLs of all `members`.

    A URL may still lead to another cluster, so the caller must compare the cluster ID of each
    response. That ID proves nothing for a single member, because all such clusters have the same ID
    with default flags. So a single member's URLs aren't used."""
    urls = [url for member in members for url in member.clientURLs] if len(members) > 1 else []
    return list(dict.fromkeys([*configured, *MemberUrls(configured, urls).usable(urls)]))


def parsed_urls(urls: Iterable[str]) -> list[Endpoint]:
    """Return the endpoints of `urls`, without those that clients can't parse."""
    endpoints = []
    for url in urls:
        with suppress(ValueError):
            endpoints.append(Endpoint.parse(url))
    return endpoints


def _local_ports(endpoints: Iterable[Endpoint]) -> set[int]:
    return {endpoint.port for endpoint in endpoints if endpoint.host in LOCAL_HOSTS}
