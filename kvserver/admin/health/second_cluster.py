"""Looks for a second cluster at the present and former addresses of a cluster of `keydeck init`.

After a restore, the old and the restored cluster have the same CAs. If both run, applications can
write to either. Only a person knows which of them to keep, so this check only reports."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from kvserver import guides
from kvserver.admin.fan_out import fan_out
from kvserver.admin.health.model import Finding, Health, Severity
from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.proto import rpc_pb2

STATUS_SECONDS = 3.0


def find_second_cluster(
    config: ClientConfig, cluster_id: int, former_urls: Iterable[str]
) -> Finding | None:
    """Return a finding if a cluster with another ID accepts the certificate of `config`, at one of
    its endpoints or at one of `former_urls`. This waits up to `STATUS_SECONDS`."""
    endpoints = tuple(dict.fromkeys([*config.endpoints, *map(Endpoint.parse, former_urls)]))
    with Client(replace(config, endpoints=endpoints)) as client:
        request = rpc_pb2.StatusRequest()
        results = fan_out(
            client, endpoints, lambda stubs: stubs.maintenance.Status, request, STATUS_SECONDS
        )
    hosts: dict[int, list[str]] = {}
    for result in results:
        if result.response:
            hosts.setdefault(result.response.header.cluster_id, []).append(result.endpoint.host)
    own_hosts = hosts.pop(cluster_id, [])
    if not hosts:
        return None
    others = "; ".join(f"{other:x} at {', '.join(found)}" for other, found in hosts.items())
    own = f"runs at {', '.join(own_hosts)}" if own_hosts else "doesn't respond"
    return Finding(
        "two-clusters",
        Severity.DANGER,
        "Two clusters",
        f"A second cluster accepts the applications' certificates: {others}. This cluster, "
        f"{cluster_id:x}, {own}. Writes to one don't reach the other.",
        "Decide which cluster to keep. On each machine of the other, run `systemctl disable --now "
        "keydeck keydeck-backup`, and then let it join.",
        guides.command(guides.for_finding("two-clusters")),
    )


def with_second_cluster(health: Health, finding: Finding | None) -> Health:
    """Put the result of `find_second_cluster` first. It replaces the general finding about
    endpoints of another cluster."""
    if finding is None:
        return health
    others = [other for other in health.findings if other.id != "other-cluster"]
    return replace(health, findings=(finding, *others))
