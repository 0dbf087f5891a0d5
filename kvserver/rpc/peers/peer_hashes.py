"""Computes this member's KV hash, and requests the KV hashes of other members (spec/maintenance.md
C4). Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from kvserver import errors
from kvserver.errors import KeydeckError
from kvserver.limits import PEER_HASH_SECONDS
from kvserver.member.loop import MemberLoop
from kvserver.member.maintenance.corruption import PeerHash
from kvserver.membership.ids import format_id
from kvserver.membership.member import Member
from kvserver.observability.logs import Logger
from kvserver.platform.json_object import JsonObject
from kvserver.rafthttp.network import PeerNetwork
from kvserver.storage.mvcc.hash_job import HashJob
from kvserver.storage.mvcc.hash_scan import KVHash


async def local_store_hash(member: MemberLoop, revision: int) -> KVHash:
    """Compute this member's KV hash at `revision` (0: the current revision). Raises `RequestError`
    on failure, for example if a snapshot replaces the store during the computation."""
    generation = member.sliced_reads.store_generation
    job = HashJob(member.store, revision)
    while not job.step():
        await member.scheduler.maintenance.next_turn()
        if member.sliced_reads.store_generation != generation:
            raise errors.LeaderChanged
    assert job.hash is not None
    return job.hash


class PeerHashes:
    def __init__(self, network: PeerNetwork, log: Logger) -> None:
        self._network = network
        self._log = log

    async def ask_all(self, members: Iterable[Member], revision: int) -> dict[int, PeerHash | None]:
        """Return the other members' hashes by member ID; None where the request failed."""
        local_id = self._network.identity.member_id
        peers = [member for member in members if member.id != local_id]
        hashes = await asyncio.gather(*(self.ask(member, revision) for member in peers))
        return {member.id: found for member, found in zip(peers, hashes, strict=True)}

    async def ask(self, member: Member, revision: int) -> PeerHash | None:
        """Request another member's KV hash at `revision`. On failure, log the reason and return
        None: the member may only lag behind or have compacted that revision."""
        reason = "the member has no peer URL"
        for url in member.peer_urls:
            try:
                answer = await self._network.client.request(
                    url,
                    "GET",
                    "/members/hashkv",
                    {
                        "Content-Type": "application/json",
                        "X-Etcd-Cluster-ID": format_id(self._network.identity.cluster_id),
                    },
                    b'{"revision":%d}' % revision,
                    PEER_HASH_SECONDS,
                )
                if answer.status == 200:
                    return _decode(answer.body)
                reason = answer.text
            except (KeydeckError, ValueError) as error:
                reason = str(error)
        self._log.warn(
            "cannot fetch hash from a peer",
            remote_peer_id=format_id(member.id),
            revision=revision,
            error=reason,
        )
        return None


def _decode(body: bytes) -> PeerHash:
    fields = JsonObject.parse(body)
    if "header" not in fields:
        raise ValueError("the response has no header")
    revision = fields.inner("header").number("revision")
    return PeerHash(fields.number("hash"), fields.number("compact_revision"), revision)
