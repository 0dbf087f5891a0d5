"""Finds the initial members and client endpoints in DNS SRV records (spec/cluster.md §8.1).

For the domain `example.com`, the peers with TLS are listed at `_etcd-server-ssl._tcp.example.com`.
A `suffix` (`--discovery-srv-name`) lets several clusters share a domain: with the suffix `prod`,
the name starts with `_etcd-server-ssl-prod`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlsplit

import dns.exception
import dns.resolver

from kvserver.errors import FatalError
from kvserver.platform.url_resolution import Resolve

SERVICES = (("https", "etcd-server-ssl"), ("http", "etcd-server"))
CLIENT_SERVICES = (("https", "etcd-client-ssl"), ("http", "etcd-client"))
LOOKUP_SECONDS_MAX = 30.0


class SrvRecord(NamedTuple):
    """A DNS SRV record. `target` has no trailing dot."""

    target: str
    port: int


class SrvLookup(Protocol):
    def __call__(self, name: str) -> list[SrvRecord]:
        """Return the SRV records of `name`, sorted by priority. Raises `LookupError` if none."""


class SystemDns:
    """Looks up SRV records with the name servers of this machine."""

    def __init__(self, resolver: dns.resolver.Resolver | None = None) -> None:
        self._resolver = resolver

    def __call__(self, name: str) -> list[SrvRecord]:
        try:
            answer = _search(self._resolver or dns.resolver.Resolver(), name)
        except dns.exception.DNSException as error:
            raise LookupError(f"lookup {name}: {error}") from None
        rows: list[Any] = sorted(answer, key=lambda row: (row.priority, -row.weight))
        return [SrvRecord(row.target.to_text(omit_final_dot=True), row.port) for row in rows]


def _search(resolver: dns.resolver.Resolver, name: str) -> dns.resolver.Answer:
    """Look up the SRV records of `name`, trying this machine's DNS search domains in the same order
    as Go. dnspython's own search isn't used, because it stops at a domain that has a wildcard
    record or a failing server."""
    names = [] if name.endswith(".") else [f"{name}.{domain}" for domain in resolver.search]
    if name.count(".") >= (resolver.ndots or 1):
        names.insert(0, name)
    else:
        names.append(name)
    failures: dict[str, Exception] = {}
    for candidate in names:
        try:
            return resolver.resolve(candidate, "SRV", lifetime=LOOKUP_SECONDS_MAX)
        except dns.exception.Timeout:
            raise
        except dns.exception.DNSException as error:
            failures[candidate] = error
    raise failures[name]


def client_endpoints(
    domain: str, suffix: str, lookup: SrvLookup, *, accepts_http: bool, warn: Callable[[str], None]
) -> list[str]:
    """Look up a cluster's client URLs in the SRV records of `domain`. URLs without TLS are skipped
    unless `accepts_http` is set. Raises `LookupError` if no URL remains."""
    urls: list[str] = []
    reason = f"the SRV records of {domain} contain no usable client endpoint"
    for scheme, service in CLIENT_SERVICES:
        label = f"{service}-{suffix}" if suffix else service
        try:
            records = lookup(f"_{label}._tcp.{domain}")
        except LookupError as failure:
            reason = str(failure.args[0])
            continue
        for record in records:
            # End a host name with a dot. Otherwise the resolver could append a search domain, and
            # find another host. An IP address gets no dot.
            dot = "" if record.target.replace(".", "").isdecimal() else "."
            url = f"{scheme}://{record.target.rstrip('.')}{dot}:{record.port}"
            if scheme == "http" and not accepts_http:
                warn(f'ignoring discovered insecure endpoint "{url}"')
            else:
                urls.append(url)
    if not urls:
        raise LookupError(reason)
    return urls


def cluster_from_srv(
    local_name: str,
    domain: str,
    suffix: str,
    advertised: Iterable[str],
    lookup: SrvLookup,
    resolve: Resolve,
    warn: Callable[..., None],
) -> Mapping[str, tuple[str, ...]]:
    """Look up the cluster's members in DNS SRV records, and return their peer URLs by name.

    The member whose record matches an `advertised` URL gets the name `local_name`. The other
    members are named "0", "1" and so on. Raises `FatalError` if there are no usable records, or if
    this member's record and its advertised URL have different schemes."""
    local_urls = {_address(url, resolve): url for url in advertised}
    urls_by_name: dict[str, list[str]] = {}
    failures: list[str] = []
    other_count = 0
    for scheme, service in SERVICES:
        label = f"{service}-{suffix}" if suffix else service
        try:
            records = lookup(f"_{label}._tcp.{domain}")
        except LookupError as failure:
            failures.append(str(failure.args[0]))
            continue
        for target, port in records:
            url = f"{scheme}://{target}:{port}"
            address = _address(url, resolve)
            if not address:
                warn("failed to resolve a target of an SRV record", target=target, service=label)
                continue
            if address not in local_urls:
                name = str(other_count)
                other_count += 1
            elif urlsplit(local_urls[address]).scheme != scheme:
                raise FatalError(
                    f"bootstrap at {url} from DNS for {label} has scheme mismatch with expected "
                    f"peer {local_urls[address]}"
                )
            else:
                name = local_name
            urls_by_name.setdefault(name, []).append(url)
    if not urls_by_name:
        raise FatalError(f"error querying DNS SRV records: {'; '.join(failures) or 'no records'}")
    return {name: tuple(sorted(urls)) for name, urls in urls_by_name.items()}


def _address(url: str, resolve: Resolve) -> str:
    """Return a URL's `address:port`, or "" if its host can't be resolved."""
    parts = urlsplit(url)
    address = resolve(parts.hostname or "")
    return f"{address}:{parts.port}" if address else ""
