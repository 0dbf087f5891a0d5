"""Finds members whose data differs from the cluster's (spec/maintenance.md §9).

Members compare KV hashes, which are checksums of their keys and values up to a revision. There are
three checks:

- At startup, a member compares its hash with its peers' hashes, and stops if they differ.
- Periodically, the leader compares all members' hashes at its current revision.
- Periodically, the leader compares the hashes that members computed during compactions.

If the leader finds a difference, it raises a CORRUPT alarm. The alarm stops writes on all members,
so that an administrator can replace the corrupt member. Used only on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.errors import FatalError
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.maintenance.corruption import (
    PeerHash,
    compare_compact_hashes,
    find_corrupt_member,
    mismatched_peers,
)
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.membership import Membership
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2
from kvserver.raft.rawnode import RawNode
from kvserver.rpc.peers.peer_hashes import PeerHashes, local_store_hash
from kvserver.storage.mvcc.hash_scan import KVHash
from kvserver.storage.mvcc.store import Store


class CorruptionChecks:
    """Detects corrupt data by comparing the members' KV hashes: at startup, and periodically while
    this member is the leader."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        store: Store,
        membership: Membership,
        leadership: Leadership,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        sliced_reads: SlicedReads,
        peers: PeerHashes,
        log: Logger,
    ) -> None:
        self._runtime = runtime
        self._node = node
        self._store = store
        self._membership = membership
        self._leadership = leadership
        self._proposals = proposals
        self._reads = reads
        self._sliced_reads = sliced_reads
        self._peers = peers
        self._log = log
        self._checked_compact_revision = 0
        """The revision of the latest compaction for which all members reported the same KV hash."""
        self._tasks: list[asyncio.Task[None]] = []

    # -- scheduling

    def start(self, period_seconds: float, compaction_period_seconds: float) -> None:
        """Run `check_members` every `period_seconds`, and `check_compactions` every
        `compaction_period_seconds`, while this member is the leader. 0 disables a check."""
        for seconds, check in (
            (period_seconds, self.check_members),
            (compaction_period_seconds, self.check_compactions),
        ):
            if seconds > 0:
                self._tasks.append(self._runtime.loop.create_task(self._repeat(seconds, check)))

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _repeat(self, seconds: float, check: Callable[[], Awaitable[None]]) -> None:
        while not self._runtime.scheduler.is_stopped:
            await asyncio.sleep(seconds)
            if not self._leadership.is_leader:
                continue
            try:
                await check()
            except errors.RequestError as error:
                self._log.warn("failed to check for corruption", error=error.message)
            except Exception as error:
                self._log.error("failed to check for corruption", error=repr(error))

    # -- at startup

    async def check_before_start(self) -> None:
        """Compare this member's KV hash with its peers'. Raises `FatalError` on a mismatch."""
        local_id = self._node.id
        self._log.info("starting initial corruption check", local_member_id=format_id(local_id))
        local_hash = await self._current_hash()
        hashes = await self._peers.ask_all(self._membership.members(), local_hash.revision)
        peer_hashes = _without_failures(hashes)
        mismatched = mismatched_peers(_as_peer_hash(local_hash), peer_hashes)
        for member_id in mismatched:
            self._log.warn(
                "found different hash values from remote peer",
                local_member_id=format_id(local_id),
                local_member_revision=local_hash.revision,
                local_member_hash=local_hash.hash,
                remote_peer_id=format_id(member_id),
                remote_peer_hash=peer_hashes[member_id].hash,
            )
        if mismatched:
            raise FatalError(
                f"{format_id(local_id)} found data inconsistency with peers: find the member whose "
                "data is wrong and replace it"
            )
        self._log.info(
            "initial corruption checking passed; no corruption", peers_compared=len(peer_hashes)
        )

    # -- while this member leads

    async def check_members(self) -> None:
        """Compare all members' KV hashes, and activate the CORRUPT alarm if they differ."""
        hash_before = await self._current_hash()
        hashes = await self._peers.ask_all(self._membership.members(), hash_before.revision)
        await self._reads.readable()
        hash_after = await self._current_hash()
        peer_hashes = _without_failures(hashes)
        corrupt_id = find_corrupt_member(
            self._node.id, _as_peer_hash(hash_before), _as_peer_hash(hash_after), peer_hashes
        )
        if corrupt_id is None:
            self._log.info(
                "finished periodic corruption check",
                revision=hash_before.revision,
                hash=hash_before.hash,
                peers_compared=len(peer_hashes),
            )
        else:
            self._raise_alarm(corrupt_id, hash_before)

    async def check_compactions(self) -> None:
        """Compare the hashes that members computed during compactions (spec/maintenance.md C3)."""
        for local_hash in reversed(tuple(self._store.compactions.hashes)):
            if local_hash.revision <= self._checked_compact_revision:
                return
            hashes = await self._peers.ask_all(self._membership.members(), local_hash.revision)
            if not hashes:
                return
            verdict = compare_compact_hashes(self._node.id, _as_peer_hash(local_hash), hashes)
            for member_id in verdict.corrupt_members:
                self._raise_alarm(member_id, local_hash)
            if not verdict.corrupt_members and verdict.is_complete:
                self._checked_compact_revision = local_hash.revision
                self._log.info(
                    "successfully checked hash on whole cluster",
                    revision=local_hash.revision,
                    hash=local_hash.hash,
                    peers_compared=len(hashes),
                )
            if verdict.is_settled:
                return

    async def _current_hash(self) -> KVHash:
        return await local_store_hash(self._runtime, self._store, self._sliced_reads, revision=0)

    def _raise_alarm(self, member_id: int, local_hash: KVHash) -> None:
        self._log.error(
            "found data inconsistency with peers",
            corrupted_member_id=format_id(member_id),
            leader_revision=local_hash.revision,
            leader_compact_revision=local_hash.compact_revision,
            leader_hash=local_hash.hash,
        )
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=member_id, alarm=rpc_pb2.CORRUPT
        )
        waiter = CallbackWaiter(self._on_alarm_raised)
        self._proposals.propose(Kind.ALARM, request, waiter)

    def _on_alarm_raised(self, error: errors.RequestError | None) -> None:
        if error is not None:
            self._log.warn("failed to raise a CORRUPT alarm", error=error.message)


def _without_failures(hashes: dict[int, PeerHash | None]) -> dict[int, PeerHash]:
    return {peer_id: peer_hash for peer_id, peer_hash in hashes.items() if peer_hash is not None}


def _as_peer_hash(local_hash: KVHash) -> PeerHash:
    return PeerHash(local_hash.hash, local_hash.compact_revision, local_hash.revision)
