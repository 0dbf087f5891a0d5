"""Computes this member's KV hash, and requests other members' hashes (spec/maintenance.md C4).

A KV hash is a checksum of the keys and values up to a revision. The corruption checks compare these
hashes. A damaged member also requests them before it repairs itself, to check that its peers have
its data. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from kvserver import errors
from kvserver.errors import KeydeckError
from kvserver.limits import PEER_HASH_SECONDS
from kvserver.member.maintenance.corruption import PeerHash
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.membership.ids import format_id
from kvserver.membership.member import Member
from kvserver.observability.logs import Logger
from kvserver.platform.json_object import JsonObject
from kvserver.rafthttp.http_client import HttpClient, PeerResponse
from kvserver.rafthttp.network import PeerNetwork
from kvserver.storage.mvcc.hash_job import HashJob
from kvserver.storage.mvcc.hash_scan import KVHash
from kvserver.storage.mvcc.store import Store

APPLIED_HEADER = "x-keydeck-applied-index"
LOG_HEADER = "x-keydeck-log-bytes"
RECORD_HEADER = "x-keydeck-record"
SIZE_HEADER = "x-keydeck-database-bytes"
"""Keydeck adds these headers to a hash response. A damaged member reads them before its repair.

- `APPLIED_HEADER`: the responding member's applied index.
- `LOG_HEADER`: the result of `replay_bytes`.
- `RECORD_HEADER`: the CRC of one database record. The request chooses the record by sending its
  revision key, in hex, in the same header.
- `SIZE_HEADER`: the database's size in use."""


async def local_store_hash(
    runtime: Runtime, store: Store, sliced_reads: SlicedReads, revision: int
) -> KVHash:
    """Compute this member's KV hash at `revision` (0: the current revision). Raises `RequestError`
    on failure, for example if a snapshot replaces the store during the computation."""
    generation = sliced_reads.store_generation
    job = HashJob(store, revision)
    while not job.step():
        await runtime.scheduler.maintenance.next_turn()
        if sliced_reads.store_generation != generation:
            raise errors.LeaderChanged
    assert job.hash is not None
    return job.hash


class PeerHashes:
    def __init__(self, network: PeerNetwork, log: Logger) -> None:
        self._network = network
        self._log = log

    async def ask_all(self, members: Iterable[Member], revision: int) -> dict[int, PeerHash | None]:
        """Return the other members' hashes at `revision`, by member ID. A member's hash is None if
        the request to that member failed."""
        local_id = self._network.identity.member_id
        peers = [member for member in members if member.id != local_id]
        hashes = await asyncio.gather(*(self.ask(member, revision) for member in peers))
        return {member.id: peer_hash for member, peer_hash in zip(peers, hashes, strict=True)}

    async def ask(self, member: Member, revision: int) -> PeerHash | None:
        """Request another member's KV hash at `revision`. On failure, log the reason and return
        None: the member may only lag behind or have compacted that revision."""
        reason = "the member has no peer URL"
        for url in member.peer_urls:
            try:
                client = self._network.client
                cluster_id = self._network.identity.cluster_id
                return decode_hash(await request_hash(client, url, cluster_id, revision))
            except (KeydeckError, ValueError) as error:
                reason = str(error)
        self._log.warn(
            "cannot fetch hash from a peer",
            remote_peer_id=format_id(member.id),
            revision=revision,
            error=reason,
        )
        return None


async def request_hash(
    client: HttpClient,
    url: str,
    cluster_id: int,
    revision: int,
    seconds: float = PEER_HASH_SECONDS,
    revision_key: bytes = b"",
) -> PeerResponse:
    """Request the KV hash at `revision` from the member at `url`. With `revision_key`, also request
    the checksum of the database record with that key. Raises `PeerUnreachable` if the member
    doesn't respond within `seconds`."""
    headers = {"Content-Type": "application/json", "X-Etcd-Cluster-ID": format_id(cluster_id)}
    if revision_key:
        headers[RECORD_HEADER] = revision_key.hex()
    body = b'{"revision":%d}' % revision
    return await client.request(url, "GET", "/members/hashkv", headers, body, seconds)


def decode_hash(answer: PeerResponse) -> PeerHash:
    """Decode the response to `request_hash`. Raises `ValueError` if the member has rejected the
    request, or if the response is malformed."""
    if answer.status != 200:
        raise ValueError(answer.text)
    fields = JsonObject.parse(answer.body)
    if "header" not in fields:
        raise ValueError("the hash response has no 'header' field")
    revision = fields.inner("header").number("revision")
    return PeerHash(fields.number("hash"), fields.number("compact_revision"), revision)
