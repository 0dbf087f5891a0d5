"""Checks that a connecting member's IP address matches its certificate (spec/config.md §5 rule 5).

The certificate must contain that IP address, or a DNS name that resolves to it. A wildcard name is
compared with the reverse lookup of the address. A certificate without any names is accepted."""

from __future__ import annotations

import asyncio
import json
import socket
from typing import Protocol

from kvserver.tls.certificates import Leaf, addresses, dns_names, is_for, parse_address
from kvserver.transport.tls import TlsRefused


class Resolver(Protocol):
    async def addresses_of(self, name: str) -> list[str]: ...

    async def names_of(self, address: str) -> list[str]: ...


class SystemResolver:
    """The system's DNS resolver, run in a thread. A failed lookup returns an empty list."""

    async def addresses_of(self, name: str) -> list[str]:
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except OSError:
            return []
        return [str(row[4][0]) for row in found]

    async def names_of(self, address: str) -> list[str]:
        loop = asyncio.get_running_loop()
        try:
            name, more, _ = await loop.run_in_executor(None, socket.gethostbyaddr, address)
        except OSError:
            return []
        return [name, *more]


async def check_origin(leaf: Leaf, remote: str, resolver: Resolver) -> None:
    """Raise `TlsRefused` unless the certificate matches the IP address `remote`. A Unix socket ("")
    is always accepted."""
    names, listed = dns_names(leaf), addresses(leaf)
    if not remote or (not names and not listed):
        return
    if listed and is_for(leaf, remote):
        return
    if not names:
        raise TlsRefused(f"x509: certificate is valid for {', '.join(listed)}, not {remote}")
    if not await _resolves_to(remote, names, resolver):
        quoted_names = " ".join(json.dumps(name) for name in names)
        raise TlsRefused(
            f"tls: {json.dumps(remote)} does not match any of DNSNames [{quoted_names}]"
        )


async def _resolves_to(remote: str, names: list[str], resolver: Resolver) -> bool:
    remote_address = parse_address(remote)
    for name in names:
        if not name.startswith("*."):
            found = await resolver.addresses_of(name)
            if remote_address in map(parse_address, found):
                return True
    wildcards = [name for name in names if name.startswith("*.")]
    if not wildcards:
        return False
    leaf = {"subjectAltName": [("DNS", name) for name in wildcards]}
    return any(is_for(leaf, name) for name in await resolver.names_of(remote))
