"""Finds the addresses at which other machines can reach a cluster without TLS or credentials.

The member list has only the advertised URLs. A Keydeck member also reports where it listens, which
reveals a container that listens on all addresses but advertises localhost."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from kvserver.admin.auth_status import auth_status
from kvserver.admin.health.cluster_checks import check_auth
from kvserver.admin.health.facts import Member
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.metrics import read_member_metrics
from kvserver.admin.health.model import Finding, Severity
from kvserver.client import CallFailed, Client
from kvserver.platform.url_resolution import is_on_network

OPEN_URL = "keydeck_open_listen_url"
METRICS_SECONDS = 2.0


def check_exposure(client: Client, members: Sequence[Member]) -> Iterator[Finding]:
    """Report these security risks:

    - other machines can reach a client URL without TLS;
    - users exist, but authentication is off;
    - no users exist, and other machines can connect without a client certificate;
    - other machines can connect to a peer URL without a certificate."""
    lacks_users = False
    with suppress(CallFailed):  # these calls fail without the role root, or before etcd 3.5
        if not auth_status(client).enabled:
            lacks_users = not client.list_users().users
            yield from check_auth(is_disabled=not lacks_users)
    client_urls: set[str] = set()
    peer_urls: set[str] = set()
    for member in members:
        advertised = set(filter(is_on_network, (*member.endpoints, member.reached_at)))
        if client.config.tls_certificate:  # then the members probably require one
            advertised = set(filter(_is_plain, advertised))
        advertised_peers = set(filter(_is_plain, filter(is_on_network, member.peer_urls)))
        listened = _open_listen_urls(client, member)
        client_urls |= _combined(advertised, listened["client"], member)
        peer_urls |= _combined(advertised_peers, listened["peer"], member)
    if plain := sorted(filter(_is_plain, client_urls)):
        summary = f"Values and passwords cross the network unencrypted: {', '.join(plain)}."
        advice = "Give the members certificates, and use https:// URLs."
        yield Finding(FindingId.NO_TLS, Severity.WARN, "No TLS", summary, advice, "kvctl guide tls")
    if lacks_users and client_urls:
        listed = ", ".join(sorted(client_urls))
        summary = f"Anyone who can reach {listed} can read and change all keys."
        advice = "Create users, and enable authentication."
        yield Finding(
            FindingId.NO_USERS, Severity.WARN, "No users", summary, advice, "kvctl guide users"
        )
    if peer_urls:
        listed = ", ".join(sorted(peer_urls))
        yield Finding(
            FindingId.OPEN_PEER_PORT,
            Severity.WARN,
            "Open peer port",
            f"Anyone who can reach {listed} can act as a member, and bypass authentication.",
            "Use https:// peer URLs, and set --peer-trusted-ca-file.",
            "kvctl guide tls",
        )


def _is_plain(url: str) -> bool:
    return url.startswith("http://")


def _open_listen_urls(client: Client, member: Member) -> dict[str, list[str]]:
    urls: dict[str, list[str]] = {"client": [], "peer": []}
    if member.reached_at.startswith("http"):
        with suppress(OSError):
            metrics = read_member_metrics(client.config, member, METRICS_SECONDS, OPEN_URL)
            for labels, _ in metrics.values(OPEN_URL):
                urls.setdefault(labels["port"], []).append(labels["url"])
    return urls


def _combined(advertised: set[str], listened: list[str], member: Member) -> set[str]:
    """Add a member's listen URLs, unless an advertised URL already shows the same risk."""
    shown = set(map(_is_plain, advertised))
    hidden = [url for url in listened if _is_plain(url) not in shown]
    return advertised | {f"{url} on {member.label}" for url in hidden}
