"""Adds, removes, updates and promotes members, and transfers the leadership (spec/cluster.md §3).

Changes run one at a time, because Raft drops a second pending change. Every change is checked
before it is proposed, and again when it is applied.

Some checks require peers to be "ready". A peer is ready if it can complete a linearizable read,
which shows that it has all committed entries. Used only on the event loop.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from kvserver import errors
from kvserver.errors import KeydeckError
from kvserver.limits import LEADER_RETRY_SECONDS, PEER_READY_SECONDS_MIN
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
from kvserver.rafthttp.admission.new_term import LINEARIZABLE_READ_PATH
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.peer_urls import is_peer_url
from kvserver.rpc.local_call import FutureWaiter


class MemberChanges:
    """Carries out membership changes for clients and for other members.

    A method that changes the membership returns when this member has applied the change. It raises
    `RequestError` if the change is rejected or times out. With `is_strict`
    (`--strict-reconfig-check`), a change is rejected if the cluster could lose its quorum."""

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

    # -- changes

    async def add(self, peer_urls: Sequence[str], is_learner: bool) -> Member:
        urls = _validated_urls(peer_urls)
        target_id = member_id(urls, "", int(self._runtime.clock.wall()))
        added = Member(target_id, urls, is_learner=is_learner)
        kind = ConfChangeType.ADD_LEARNER_NODE if is_learner else ConfChangeType.ADD_NODE
        async with self._lock:
            if self._is_strict:
                await self._wait_for_quorum(
                    lambda ready: check_add(self._membership.members(), is_learner, ready)
                )
            limit = self._membership.learners_max if is_learner else None
            await self._propose(kind, target_id, encode_conf_context(added, learners_max=limit))
        return added

    async def remove(self, target_id: int) -> None:
        def check(ready: set[int]) -> None:
            is_up = self._network.active_since(target_id) is not None
            check_remove(self._membership.members(), target_id, self._node.id, ready, is_up)

        async with self._lock:
            if self._membership.get(target_id) is None:
                raise errors.MemberNotFound
            if self._is_strict:
                await self._wait_for_quorum(check, leaving=target_id)
            self._membership.check_change(REMOVE, Member(target_id))
            await self._propose(ConfChangeType.REMOVE_NODE, target_id, b"")

    async def update(self, target_id: int, peer_urls: Sequence[str]) -> None:
        urls = _validated_urls(peer_urls)
        async with self._lock:
            member = self._membership.get(target_id)
            if member is None:
                raise errors.MemberNotFound
            # Include `is_learner`, although it doesn't change. Otherwise older etcd members would
            # list a learner as a voter after the update.
            changed = Member(target_id, urls, is_learner=member.is_learner)
            await self._propose(ConfChangeType.UPDATE_NODE, target_id, encode_conf_context(changed))

    async def promote(self, target_id: int, token: str = "") -> None:
        """Promote the learner `target_id`. A follower forwards the request to the leader. The
        forwarded request includes `token`, the caller's auth token, because an etcd leader checks
        the token."""
        deadline = self._runtime.loop.time() + self._runtime.request_timeout_seconds
        while True:
            if self._leadership.is_leader:
                await self.promote_here(target_id)
                return
            if self._leadership.leader and await self._ask_leader_to_promote(target_id, token):
                return
            if self._runtime.loop.time() > deadline:
                raise errors.Timeout
            await asyncio.sleep(LEADER_RETRY_SECONDS)

    async def move_leader(self, target: Member) -> None:
        """Transfer the leadership to `target`. Writes are blocked during a transfer, so first wait
        until `target` is ready. Raises `RequestError` on timeout."""
        await self._leadership.move_leader(await self._wait_for_ready_peer([target]))

    async def transfer_leadership(self, seconds_max: float, log: Logger) -> None:
        """If this member is the leader, transfer the leadership before the member stops
        (spec/cluster.md §4). Errors are only logged."""
        voters = self._membership.voters()
        connected = [voter for voter in voters if self._network.active_since(voter.id) is not None]
        if not self._leadership.is_leader or self._inbox.removed.done() or not connected:
            return
        log.info("leadership transfer starting")
        try:
            async with asyncio.timeout(seconds_max):
                target = await self._wait_for_ready_peer(connected)
                await self._leadership.move_leader(target)
        except (errors.RequestError, TimeoutError) as error:
            log.warn("leadership transfer failed", error=repr(error))
        else:
            log.info("leadership transfer finished", target_member_id=f"{target:x}")

    async def promote_here(self, target_id: int) -> None:
        """Promote a learner without forwarding. Raises `NotLeader` on a follower."""
        try:
            await self._promote_here(target_id)
        except errors.RequestError as error:
            self.promote_failures[error.message] += 1
            raise
        self.promote_successes += 1

    async def _promote_here(self, target_id: int) -> None:
        if not self._leadership.is_leader:
            raise errors.NotLeader
        async with self._lock:
            member = self._membership.get(target_id)
            if member is None:
                raise errors.MemberNotFound
            if not member.is_learner:
                raise errors.MemberNotLearner
            await self._check_in_sync(member)
            if self._is_strict:
                check_promote(self._membership.members())
            context = encode_conf_context(Member(target_id), is_promote=True, peer_urls=None)
            await self._propose(ConfChangeType.ADD_NODE, target_id, context)

    async def _check_in_sync(self, member: Member) -> None:
        """Raise `LearnerNotReady` unless the learner `member` has caught up.

        The learner's match index isn't enough: the leader keeps that index after the learner has
        stopped, and the index counts old entries too. So the learner must also be connected, have
        an entry of the current term, and pass `_is_ready`."""
        node = self._node
        progress = node.status().progress
        leader = progress.get(node.id)
        learner = progress.get(member.id)
        if (
            leader is None
            or learner is None
            or not is_in_sync(learner.match, leader.match)
            or node.term_at(learner.match) != node.term
            or self._network.active_since(member.id) is None
            or not await self._is_ready(member)
        ):
            raise errors.LearnerNotReady

    async def _ask_leader_to_promote(self, target_id: int, token: str) -> bool:
        """Ask the leader to promote the learner with the member ID `target_id`. Return False if the
        leader didn't respond or is no longer the leader."""
        leader = self._membership.get(self._leadership.leader)
        # Forward only a printable token, because a line break would end the header. The token
        # hasn't been validated if authentication is disabled.
        headers = {"Authorization": token} if token and token.isprintable() else {}
        urls = leader.peer_urls if leader else ()
        for url in urls:
            try:
                response = await self._network.client.request(
                    url,
                    "POST",
                    f"/members/promote/{target_id}",
                    headers,
                    timeout_seconds=self._runtime.request_timeout_seconds,
                    is_repeatable=False,
                )
            except KeydeckError:
                continue
            if response.status == 200:
                await self._reads.readable()
                return True
            if response.status == 404:
                raise errors.MemberNotFound
            if response.status == 412:
                for refusal in (errors.LearnerNotReady, errors.MemberNotLearner):
                    if refusal.message.removeprefix("etcdserver: ") in response.text:
                        raise refusal
                raise errors.MemberNotEnoughStarted
        return False

    # -- helpers

    async def _wait_for_quorum(self, check: Callable[[set[int]], None], leaving: int = 0) -> None:
        """Probe the voters until enough of them are ready for `check` to pass. If `check` still
        fails after all probes, its error is raised.

        `check` receives the IDs of this member and of the ready voters. Only voters that have been
        connected for a while count. `leaving` is the ID of a voter that is being removed; it counts
        without a probe."""
        stable = [voter for voter in self._membership.voters() if self._network.is_stable(voter.id)]
        ready = {self._node.id} | {voter.id for voter in stable if voter.id == leaving}
        probes = {
            voter.id: self._runtime.loop.create_task(self._is_ready(voter))
            for voter in stable
            if voter.id != leaving
        }
        try:
            while probes:
                with suppress(errors.Unhealthy):
                    return check(ready)
                await asyncio.wait(probes.values(), return_when=asyncio.FIRST_COMPLETED)
                for voter_id in list(probes):
                    if probes[voter_id].done():
                        is_ready = probes.pop(voter_id).result()
                        if is_ready:
                            ready.add(voter_id)
            return check(ready)
        finally:
            for probe in probes.values():
                probe.cancel()

    async def _wait_for_ready_peer(self, peers: Sequence[Member]) -> int:
        """Wait until one of `peers` has all committed entries, and return its ID. Raises
        `RequestError` on timeout."""

        async def wait_for(peer: Member) -> int:
            while not await self._is_ready(peer):  # noqa: ASYNC110  # polls another process
                await asyncio.sleep(LEADER_RETRY_SECONDS)
            return peer.id

        waits = [self._runtime.loop.create_task(wait_for(peer)) for peer in peers]
        seconds = self._runtime.request_timeout_seconds
        try:
            await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            for wait in waits:
                if wait.done():
                    return wait.result()
            raise errors.RequestError(TRANSFER_TIMED_OUT)
        finally:
            for wait in waits:
                wait.cancel()

    async def _is_ready(self, peer: Member) -> bool:
        """Whether `peer` completes a linearizable read in time, and so has all committed entries.

        A connection isn't enough: a peer that is repairing itself or receiving a snapshot is
        connected, but can't acknowledge writes."""
        committed = self._node.committed
        seconds = max(PEER_READY_SECONDS_MIN, self._runtime.election_seconds)
        for url in peer.peer_urls:
            with suppress(KeydeckError):
                response = await self._network.client.request(
                    url, "GET", LINEARIZABLE_READ_PATH, timeout_seconds=seconds
                )
                if response.status == 404:  # etcd 3.4 lacks this request
                    progress = self._node.status().progress.get(peer.id)
                    return progress is None or progress.match >= committed
                return response.status == 200
        return False

    async def _propose(self, kind: ConfChangeType, target_id: int, context: bytes) -> None:
        waiter = FutureWaiter()
        self._proposals.propose_conf_change(kind, target_id, context, waiter)
        await waiter.result()


def _validated_urls(peer_urls: Sequence[str]) -> tuple[str, ...]:
    if not peer_urls or not all(map(is_peer_url, peer_urls)):
        raise errors.MemberBadURLs
    return tuple(peer_urls)
