"""Checks that a connecting member's IP address matches its certificate (spec/config.md §5 rule 5).

The certificate must contain that IP address, or a DNS name that resolves to it. A wildcard name is
compared with the reverse lookup of the address. A certificate without any names is accepted."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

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

    Names are tried in order, wildcards last. If a lookup is slow, the next lookup starts in
    parallel. A certificate that all members share can name a member that is down, and that lookup
    must not delay the remaining names."""
    waiting = sorted(names, key=lambda name: name.startswith("*."))
    running: set[asyncio.Task[bool]] = set()
    try:
        while waiting or running:
            if waiting:
                running.add(asyncio.create_task(_matches(remote, waiting.pop(0), resolver)))
            done, running = await asyncio.wait(
                running, timeout=PEER_LOOKUP_DELAY_SECONDS, return_when=asyncio.FIRST_COMPLETED
            )
            if any(task.result() for task in done):
                return True
        return False
    finally:
        for task in running:
            task.cancel()


async def _matches(remote: str, name: str, resolver: Resolver) -> bool:
    with suppress(OSError):
        if name.startswith("*."):
            # As in etcd, `*` covers any number of labels here. For example, the name of a pod
            # behind a Service is `pod.service.ns.svc`, and its certificate has `*.ns.svc`.
            suffix = name[1:].lower().rstrip(".")
            hosts = await resolver.names_of(remote)
            return bool(suffix) and any(host.lower().rstrip(".").endswith(suffix) for host in hosts)
        return parse_address(remote) in map(parse_address, await resolver.addresses_of(name))
    return False
