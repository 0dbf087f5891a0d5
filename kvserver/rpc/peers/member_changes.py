"""Membership changes on behalf of clients and of other members (spec/cluster.md §3).

Changes run one at a time, because Raft drops a second pending change. Every change is checked
before it is proposed, and again when it is applied. Used only on the event loop.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from kvserver import errors
from kvserver.errors import KeydeckError
from kvserver.limits import LEADER_ASK_SECONDS, PEER_READY_SECONDS_MIN
from kvserver.member.consensus.leadership import TRANSFER_TIMED_OUT, Leadership
from kvserver.member.consensus.raft_messages import RaftInbox
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.membership import Member, Membership, member_id
from kvserver.membership.codec import encode_conf_context
from kvserver.membership.membership import REMOVE
from kvserver.membership.quorum_checks import check_add, check_promote, check_remove, is_in_sync
from kvserver.observability.logs import Logger
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import ConfChangeType
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.new_term import READ_PATH
from kvserver.rafthttp.peer_urls import is_peer_url
from kvserver.rpc.local_call import FutureWaiter


class MemberChanges:
    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        membership: Membership,
        leadership: Leadership,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        inbox: RaftInbox,
        network: PeerNetwork,
        is_strict: bool,
    ) -> None:
        self._runtime = runtime
        self._node = node
        self._membership = membership
        self._leadership = leadership
        self._proposals = proposals
        self._reads = reads
        self._inbox = inbox
        self._network = network
        self._is_strict = is_strict
        self._lock = asyncio.Lock()
        self.promote_successes = 0
        self.promote_failures: Counter[str] = Counter()
        """The number of failed learner promotions, by reason. Only the leader counts them."""

    # -- changes; each returns when it is applied here, and raises `RequestError`

    async def add(self, peer_urls: Sequence[str], is_learner: bool) -> Member:
        urls = _checked_urls(peer_urls)
        number = member_id(urls, "", int(self._runtime.clock.wall()))
        added = Member(number, urls, is_learner=is_learner)
        kind = ConfChangeType.ADD_LEARNER_NODE if is_learner else ConfChangeType.ADD_NODE
        async with self._lock:
            if self._is_strict:
                await self._check_quorum(
                    lambda ready: check_add(self._membership.members(), is_learner, ready)
                )
            limit = self._membership.learners_max if is_learner else None
            await self._propose(kind, number, encode_conf_context(added, learners_max=limit))
        return added

    async def remove(self, number: int) -> None:
        def check(ready: set[int]) -> None:
            is_up = self._network.active_since(number) is not None
            check_remove(self._membership.members(), number, self._node.id, ready, is_up)

        async with self._lock:
            if self._membership.get(number) is None:
                raise errors.MemberNotFound
            if self._is_strict:
                await self._check_quorum(check, leaving=number)
            self._membership.check_change(REMOVE, Member(number))
            await self._propose(ConfChangeType.REMOVE_NODE, number, b"")

    async def update(self, number: int, peer_urls: Sequence[str]) -> None:
        urls = _checked_urls(peer_urls)
        async with self._lock:
            known = self._membership.get(number)
            if known is None:
                raise errors.MemberNotFound
            # Without the flag, older etcd members would list a learner as a voter.
            changed = Member(number, urls, is_learner=known.is_learner)
            await self._propose(ConfChangeType.UPDATE_NODE, number, encode_conf_context(changed))

    async def promote(self, number: int, token: str = "") -> None:
        """Promote the learner whose member ID is `number`. A follower asks the leader to do it,
        with the caller's auth token, which an etcd leader checks."""
        end = self._runtime.loop.time() + self._runtime.request_timeout_seconds
        while True:
            if self._leadership.is_leader:
                await self.promote_here(number)
                return
            if self._leadership.leader and await self._ask_leader_to_promote(number, token):
                return
            if self._runtime.loop.time() > end:
                raise errors.Timeout
            await asyncio.sleep(LEADER_ASK_SECONDS)

    async def move_leader(self, target: Member) -> None:
        """Transfer the leadership once `target` is ready, because a transfer blocks writes."""
        await self._leadership.move_leader(await self._first_ready([target]))

    async def transfer_leadership(self, seconds_max: float, log: Logger) -> None:
        """Transfer the leadership, if any, before this member stops (spec/cluster.md §4). Errors
        are only logged."""
        voters = self._membership.voters()
        connected = [one for one in voters if self._network.active_since(one.id) is not None]
        if not self._leadership.is_leader or self._inbox.removed.done() or not connected:
            return
        log.info("leadership transfer starting")
        try:
            async with asyncio.timeout(seconds_max):
                await self._leadership.move_leader(target := await self._first_ready(connected))
        except (errors.RequestError, TimeoutError) as error:
            log.warn("leadership transfer failed", error=repr(error))
        else:
            log.info("leadership transfer finished", target_member_id=f"{target:x}")

    async def promote_here(self, number: int) -> None:
        try:
            await self._promote_here(number)
        except errors.RequestError as error:
            self.promote_failures[error.message] += 1
            raise
        self.promote_successes += 1

    async def _promote_here(self, number: int) -> None:
        if not self._leadership.is_leader:
            raise errors.NotLeader
        async with self._lock:
            known = self._membership.get(number)
            if known is None:
                raise errors.MemberNotFound
            if not known.is_learner:
                raise errors.MemberNotLearner
            await self._check_in_sync(known)
            if self._is_strict:
                check_promote(self._membership.members())
            context = encode_conf_context(Member(number), is_promote=True, peer_urls=None)
            await self._propose(ConfChangeType.ADD_NODE, number, context)

    async def _check_in_sync(self, known: Member) -> None:
        """The leader's record of a learner's log outlives the learner, and counts old entries too.
        So the learner must also be connected, have an entry of the current term, and be ready."""
        node = self._node
        number = known.id
        progress = node.status().progress
        leader = progress.get(node.id)
        learner = progress.get(number)
        if (
            leader is None
            or learner is None
            or not is_in_sync(learner.match, leader.match)
            or node.term_at(learner.match) != node.term
            or self._network.active_since(number) is None
            or not await self._is_ready(known)
        ):
            raise errors.LearnerNotReady

    async def _ask_leader_to_promote(self, number: int, token: str) -> bool:
        """Ask the leader to promote the learner with the member ID `number`. Return False if the
        leader didn't respond or is no longer the leader."""
        leader = self._membership.get(self._leadership.leader)
        # Without authentication the token is unchecked, and a line break would end the header.
        headers = {"Authorization": token} if token and token.isprintable() else {}
        for url in leader.peer_urls if leader else ():
            try:
                answer = await self._network.client.request(
                    url,
                    "POST",
                    f"/members/promote/{number}",
                    headers,
                    timeout_seconds=self._runtime.request_timeout_seconds,
                    is_repeatable=False,
                )
            except KeydeckError:
                continue
            if answer.status == 200:
                await self._reads.readable()
                return True
            if answer.status == 404:
                raise errors.MemberNotFound
            if answer.status == 412:
                for refusal in (errors.LearnerNotReady, errors.MemberNotLearner):
                    if refusal.message.removeprefix("etcdserver: ") in answer.text:
                        raise refusal
                raise errors.MemberNotEnoughStarted
        return False

    # -- helpers

    async def _check_quorum(self, check: Callable[[set[int]], None], leaving: int = 0) -> None:
        """Return as soon as enough voters are ready for `check` to pass, or raise its error.

        It gets the IDs of this member, and of the voters that have been connected for a while and
        are ready. The member with the ID `leaving` doesn't have to be ready."""
        stable = [voter for voter in self._membership.voters() if self._network.is_stable(voter.id)]
        ready = {self._node.id} | {voter.id for voter in stable if voter.id == leaving}
        start = self._runtime.loop.create_task
        asked = {one.id: start(self._is_ready(one)) for one in stable if one.id != leaving}
        try:
            while asked:
                with suppress(errors.Unhealthy):
                    return check(ready)
                await asyncio.wait(asked.values(), return_when=asyncio.FIRST_COMPLETED)
                answered = [number for number, answer in asked.items() if answer.done()]
                ready.update(number for number in answered if asked.pop(number).result())
            return check(ready)
        finally:
            for answer in asked.values():
                answer.cancel()

    async def _first_ready(self, peers: Sequence[Member]) -> int:
        """Return the ID of the peer that is ready first. Raises `RequestError` if none is."""

        async def wait_for(peer: Member) -> int:
            while not await self._is_ready(peer):  # noqa: ASYNC110  # another process
                await asyncio.sleep(LEADER_ASK_SECONDS)
            return peer.id

        waits = [self._runtime.loop.create_task(wait_for(peer)) for peer in peers]
        seconds = self._runtime.request_timeout_seconds
        try:
            await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            for wait in filter(asyncio.Task.done, waits):
                return wait.result()
            raise errors.RequestError(TRANSFER_TIMED_OUT)
        finally:
            for wait in waits:
                wait.cancel()

    async def _is_ready(self, peer: Member) -> bool:
        """Whether `peer` makes a linearizable read in time, and so has all committed entries. One
        that repairs itself or receives a snapshot is connected, but can't acknowledge writes."""
        committed = self._node.committed
        seconds = max(PEER_READY_SECONDS_MIN, self._runtime.election_seconds)
        for url in peer.peer_urls:
            with suppress(KeydeckError):
                answer = await self._network.client.request(
                    url, "GET", READ_PATH, timeout_seconds=seconds
                )
                if answer.status == 404:  # etcd 3.4 lacks this request
                    progress = self._node.status().progress.get(peer.id)
                    return progress is None or progress.match >= committed
                return answer.status == 200
        return False

    async def _propose(self, kind: ConfChangeType, number: int, context: bytes) -> None:
        waiter = FutureWaiter()
        self._proposals.propose_conf_change(kind, number, context, waiter)
        await waiter.result()


def _checked_urls(peer_urls: Sequence[str]) -> tuple[str, ...]:
    if not peer_urls or not all(map(is_peer_url, peer_urls)):
        raise errors.MemberBadURLs
    return tuple(peer_urls)
