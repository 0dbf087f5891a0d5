"""Checks that a connecting member's IP address matches its certificate (spec/config.md §5 rule 5).

The certificate must contain that IP address, or a DNS name that resolves to it. A name or a
wildcard may also match the reverse lookup of the address. A certificate without any names is
accepted."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from functools import partial

from kvserver.limits import PEER_LOOKUP_DELAY_SECONDS
from kvserver.platform.resolver import Resolver
from kvserver.tls.certificates import Leaf, addresses, dns_names, is_valid_for, parse_address
from kvserver.transport.tls import TlsRefused


async def check_origin(leaf: Leaf, remote: str, resolver: Resolver) -> None:
    """Raise `TlsRefused` unless the certificate `leaf` matches the IP address `remote`. For a Unix
    socket, `remote` is empty, and every certificate is accepted."""
    names = dns_names(leaf)
    listed_addresses = addresses(leaf)
    if not remote or (not names and not listed_addresses):
        return
    if listed_addresses and is_valid_for(leaf, remote):
        return
    if not names:
        raise TlsRefused(
            f"x509: certificate is valid for {', '.join(listed_addresses)}, not {remote}"
        )
    if not await _resolves_to(remote, names, resolver):
        quoted_names = " ".join(json.dumps(name) for name in names)
        raise TlsRefused(
            f"tls: {json.dumps(remote)} does not match any of DNSNames [{quoted_names}]"
        )


async def _resolves_to(remote: str, names: list[str], resolver: Resolver) -> bool:
    """Whether one of `names` resolves to the address `remote`.

    Names are tried in order, the reverse lookup last. If a lookup is slow, the next starts in
    parallel. A certificate that all members share can name a member that is down, and that lookup
    must not delay the remaining names."""
    waiting = [partial(_has_address, name) for name in names if not name.startswith("*.")]
    waiting.append(partial(_matches_reverse_lookup, names))
    running: set[asyncio.Task[bool]] = set()
    try:
        while waiting or running:
            if waiting:
                running.add(asyncio.create_task(waiting.pop(0)(remote, resolver)))
            done, running = await asyncio.wait(
                running, timeout=PEER_LOOKUP_DELAY_SECONDS, return_when=asyncio.FIRST_COMPLETED
            )
            if any(task.result() for task in done):
                return True
        return False
    finally:
        for task in running:
            task.cancel()


async def _has_address(name: str, remote: str, resolver: Resolver) -> bool:
    with suppress(OSError):
        return parse_address(remote) in map(parse_address, await resolver.addresses_of(name))
    return False


async def _matches_reverse_lookup(names: list[str], remote: str, resolver: Resolver) -> bool:
    """As in etcd, `*` covers any number of labels here. For example, the name of a pod behind a
    Service is `pod.service.ns.svc`, and its certificate has `*.ns.svc`."""
    names = [name.lower().rstrip(".") for name in names]
    suffixes = tuple(name[1:] for name in names if name.startswith("*."))
    with suppress(OSError):
        hosts = [host.lower().rstrip(".") for host in await resolver.names_of(remote)]
        return any(host in names or host.endswith(suffixes) for host in hosts)
    return False
