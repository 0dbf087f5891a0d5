"""Finds members whose data differs from the cluster's (spec/maintenance.md §9).

A CORRUPT alarm is raised for them. It is replicated and stops writes everywhere until an operator
has replaced the member. Owner: the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.errors import FatalError
from kvserver.member.loop import MemberLoop
from kvserver.member.maintenance.corruption import (
    PeerHash,
    compare_compact_hashes,
    find_corrupt_member,
    mismatched_peers,
)
from kvserver.member.proposals import CallbackWaiter
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2
from kvserver.rpc.peers.peer_hashes import PeerHashes, hash_here
from kvserver.storage.mvcc.hash_scan import KVHash


class CorruptionChecks:
    """The initial check of this member, and the leader's checks of all."""

    def __init__(self, member: MemberLoop, peers: PeerHashes, log: Logger) -> None:
        self._member = member
        self._peers = peers
        self._log = log
        self._compaction_checked = 0
        """The newest compaction whose hashes agreed on all members."""
        self._tasks: list[asyncio.Task[None]] = []

    # -- when

    def start(self, period_seconds: float, compaction_period_seconds: float) -> None:
        """An interval of 0 disables the check."""
        for seconds, check in (
            (period_seconds, self.check_members),
            (compaction_period_seconds, self.check_compactions),
        ):
            if seconds > 0:
                self._tasks.append(self._member.loop.create_task(self._repeat(seconds, check)))

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _repeat(self, seconds: float, check: Callable[[], Awaitable[None]]) -> None:
        while not self._member.is_stopped:
            await asyncio.sleep(seconds)
            if not self._member.is_leader:
                continue
            try:
                await check()
            except errors.RequestError as error:
                self._log.warn("failed to check for corruption", error=error.message)
            except Exception as error:
                self._log.error("failed to check for corruption", error=repr(error))

    # -- before anything is served

    async def check_before_start(self) -> None:
        """C1. Raises `FatalError`."""
        own_id = self._member.member_id
        self._log.info("starting initial corruption check", local_member_id=format_id(own_id))
        own = await hash_here(self._member, 0)
        hashes = await self._peers.ask_all(self._member.membership.members(), own.revision)
        answered = {member_id: found for member_id, found in hashes.items() if found is not None}
        wrong = mismatched_peers(_as_peer_hash(own), answered)
        for member_id in wrong:
            self._log.warn(
                "found different hash values from remote peer",
                local_member_id=format_id(own_id),
                local_member_revision=own.revision,
                local_member_hash=own.hash,
                remote_peer_id=format_id(member_id),
                remote_peer_hash=answered[member_id].hash,
            )
        if wrong:
            raise FatalError(
                f"{format_id(own_id)} found data inconsistency with peers: find the member whose "
                "data is wrong and replace it"
            )
        self._log.info(
            "initial corruption checking passed; no corruption", peers_compared=len(answered)
        )

    # -- while this member leads

    async def check_members(self) -> None:
        """Compare the current data of all members at one revision."""
        member = self._member
        first = await hash_here(self._member, 0)
        hashes = await self._peers.ask_all(member.membership.members(), first.revision)
        await member.reads.readable()
        second = await hash_here(self._member, 0)
        answered = {member_id: found for member_id, found in hashes.items() if found is not None}
        corrupt_id = find_corrupt_member(
            member.member_id, _as_peer_hash(first), _as_peer_hash(second), answered
        )
        if corrupt_id is None:
            self._log.info(
                "finished periodic corruption check",
                revision=first.revision,
                hash=first.hash,
                peers_compared=len(answered),
            )
        else:
            self._raise_alarm(corrupt_id, first)

    async def check_compactions(self) -> None:
        """C3: what compactions have hashed, newest first."""
        member = self._member
        for own in reversed(tuple(member.store.compactions.hashes)):
            if own.revision <= self._compaction_checked:
                return
            hashes = await self._peers.ask_all(member.membership.members(), own.revision)
            if not hashes:
                return
            verdict = compare_compact_hashes(member.member_id, _as_peer_hash(own), hashes)
            for member_id in verdict.corrupt_members:
                self._raise_alarm(member_id, own)
            if not verdict.corrupt_members and verdict.is_complete:
                self._compaction_checked = own.revision
                self._log.info(
                    "successfully checked hash on whole cluster",
                    revision=own.revision,
                    hash=own.hash,
                    peers_compared=len(hashes),
                )
            if verdict.is_settled:
                return

    def _raise_alarm(self, member_id: int, own: KVHash) -> None:
        self._log.error(
            "found data inconsistency with peers",
            corrupted_member_id=format_id(member_id),
            leader_revision=own.revision,
            leader_compact_revision=own.compact_revision,
            leader_hash=own.hash,
        )
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=member_id, alarm=rpc_pb2.CORRUPT
        )
        waiter = CallbackWaiter(self._on_alarm_raised)
        self._member.proposals.propose(Kind.ALARM, request, waiter)

    def _on_alarm_raised(self, error: errors.RequestError | None) -> None:
        if error is not None:
            self._log.warn("failed to raise a CORRUPT alarm", error=error.message)


def _as_peer_hash(own: KVHash) -> PeerHash:
    """The hash in the form in which other members report theirs."""
    return PeerHash(own.hash, own.compact_revision, own.revision)
