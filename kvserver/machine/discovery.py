"""Finds out what runs at an address. The functions only read, and need no quorum.

A restored cluster has the old cluster's CAs, and often its addresses. Only the cluster ID tells the
two apart. Servers with other CAs count as not responding."""

from __future__ import annotations

import http.client
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

from cryptography import x509

from kvserver.admin.fan_out import fan_out
from kvserver.client import Client, ClientConfig
from kvserver.client.tls import tls_context
from kvserver.machine.addresses import PEER_PORT, client_endpoint
from kvserver.machine.state import SETTINGS_KEY, Authorities, Settings, decrypt, newest
from kvserver.proto import rpc_pb2
from kvserver.tls.authority import AUTHORITY_SECONDS, KeyPair, issue

REQUEST_SECONDS = 3.0


def root_config(authorities: Authorities, addresses: Iterable[str]) -> ClientConfig:
    """Return the configuration of a client that signs in as root with a new certificate.

    The certificate is never stored, and is valid for as long as the CA. It therefore also works on
    a machine whose clock or certificate files are wrong."""
    return _config(authorities.client, addresses)


def _config(authority: KeyPair, addresses: Iterable[str]) -> ClientConfig:
    start = x509.load_pem_x509_certificate(authority.certificate).not_valid_before_utc
    pair = issue(authority, "root", (), start.timestamp(), AUTHORITY_SECONDS)
    endpoints = tuple(map(client_endpoint, dict.fromkeys(addresses)))
    return ClientConfig(endpoints, authority.certificate, pair.certificate, pair.key)


def find_settings(
    authorities: Authorities, known: Settings, more_addresses: Iterable[str] = ()
) -> Settings:
    """Return the newest settings of the cluster that `known` describes, which may be `known`."""
    served = served_settings(authorities, [*known.addresses, *more_addresses])
    own = [settings for settings in served.values() if settings.cluster_id == known.cluster_id]
    return newest(known, *own)


def served_settings(authorities: Authorities, addresses: Iterable[str]) -> dict[str, Settings]:
    """Return the settings of each responding member's cluster, by the member's address. Settings
    that an import or a restore has copied from another cluster are ignored."""
    served = {}
    for address, response in _read_settings_key(authorities, addresses).items():
        settings = decrypt(response.kvs[0].value, authorities) if response.kvs else None
        if settings and settings.cluster_id == response.header.cluster_id:
            served[address] = settings
    return served


def serving_members(authorities: Authorities, addresses: Iterable[str]) -> dict[str, int]:
    """Return the cluster ID of each member that responds to clients, by its address."""
    responses = _read_settings_key(authorities, addresses)
    return {address: response.header.cluster_id for address, response in responses.items()}


def running_members(authorities: Authorities, addresses: Iterable[str]) -> dict[str, int]:
    """Return the cluster ID of each member that responds, by its address.

    Both ports are tried. A member that has started without a quorum serves only its peer port, and
    a firewall may let this machine reach only the client port."""
    addresses = sorted(set(addresses))
    if not addresses:
        return {}
    with ThreadPoolExecutor(len(addresses)) as threads:
        peer_ids = threads.map(partial(_cluster_id_at_peer_port, authorities), addresses)
        serving = serving_members(authorities, addresses)
    running = dict(zip(addresses, peer_ids, strict=True)) | serving
    return {address: cluster_id for address, cluster_id in running.items() if cluster_id}


def _read_settings_key(
    authorities: Authorities, addresses: Iterable[str]
) -> dict[str, rpc_pb2.RangeResponse]:
    request = rpc_pb2.RangeRequest(key=SETTINGS_KEY.encode(), serializable=True)
    with Client(root_config(authorities, addresses)) as client:
        endpoints = client.config.endpoints
        results = fan_out(client, endpoints, lambda stubs: stubs.kv.Range, request, REQUEST_SECONDS)
    return {result.endpoint.host: result.response for result in results if result.response}


def _cluster_id_at_peer_port(authorities: Authorities, address: str) -> int:
    """Return 0 if no member responds."""
    context = tls_context(_config(authorities.peer, [address]))
    session = http.client.HTTPSConnection(
        address, PEER_PORT, timeout=REQUEST_SECONDS, context=context
    )
    try:
        with closing(session):
            session.request("GET", "/members")
            with session.getresponse() as response:
                return int(response.headers.get("X-Etcd-Cluster-ID", "0"), 16)
    except (OSError, http.client.HTTPException):
        return 0
