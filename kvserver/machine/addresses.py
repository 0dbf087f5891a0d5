"""The ports of a machine, and the URLs that follow from its IP address."""

from __future__ import annotations

from collections.abc import Iterable
from urllib.parse import urlsplit

from kvserver.admin.health.facts import Member
from kvserver.client import Endpoint

CLIENT_PORT = 2379
PEER_PORT = 2380
METRICS_PORT = 2381
BACKUP_METRICS_PORT = 2382
CONSOLE_PORT = 8000


def client_endpoint(address: str) -> Endpoint:
    return Endpoint(address, CLIENT_PORT, is_tls=True)


def client_urls(addresses: Iterable[str]) -> str:
    """Return the URLs for clients, separated by commas."""
    return ",".join(str(client_endpoint(address)) for address in addresses)


def peer_url(address: str) -> str:
    return str(Endpoint(address, PEER_PORT, is_tls=True))


def address_in(url: str) -> str:
    return urlsplit(url).hostname or ""


def address_of(member: Member) -> str:
    return address_in((member.peer_urls or member.endpoints)[0])


def described(member: Member) -> str:
    """Return a member's name and address for a message, such as "m3 (10.0.0.3)"."""
    return f"{member.name} ({address_of(member)})" if member.name else address_of(member)
