"""This member as part of its cluster: it publishes its name and URLs, follows the versions of the
others while it leads, and hands over its leadership when it stops."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from google.protobuf.message import Message

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.member.loop import MemberLoop
from kvserver.member.proposals import CallbackWaiter
from kvserver.member.runtime import Runtime
from kvserver.membership.legacy_requests import needs_legacy, put_attributes, put_version
from kvserver.proto import membership_pb2
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.versions import VersionMonitor
from kvserver.version import SERVER_VERSION, minor_version

FAST_FORWARD_PEERS_MIN = 2
FAST_FORWARD_SECONDS_MAX = 5.0
PROPOSE_RETRY_SECONDS = 0.2
VERSION_GRACE_SECONDS = 2.0
VERSION_ASK_SECONDS = 0.1
NO_LEGACY_SINCE = (3, 5)
"""A cluster of this version has no member that needs legacy requests."""
Done = Callable[[errors.RequestError | None], None]


class ClusterMember:
    """Owner: the event loop."""

    def __init__(self, runtime: Runtime, member: MemberLoop, network: PeerNetwork) -> None:
        self.published: asyncio.Future[None] = runtime.loop.create_future()
        """Done when the cluster knows this member's name and client URLs."""
        self._loop = runtime.loop
        self._config = runtime.config
        self._log = runtime.log
        self._member = member
        self._membership = member.membership
        self._network = network
        self._tasks: set[asyncio.Task[None]] = set()
        self._versions = VersionMonitor(
            client=network.client,
            member_id=member.member_id,
            members=self._membership.members,
            current=lambda: self._membership.version,
            downgrade_target=lambda: self._membership.downgrade_target,
            downgrade_check_seconds=self._config.downgrade_check_time,
            is_leader=lambda: member.is_leader and not member.is_stopped,
            propose=self._propose_version,
            end_downgrade=self._end_downgrade,
        )

    def start(self) -> None:
        self._network.start()
        self._network.reconcile()
        self._run(self._follow_leadership())
        self._run(self._fast_forward())
        if not self._is_alone:
            self._publish()

    def stop(self) -> None:
        self._versions.stop()
        for task in self._tasks:
            task.cancel()

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @property
    def _is_alone(self) -> bool:
        return self._member.node.conf_state.voters == (self._member.member_id,)

    async def _fast_forward(self) -> None:
        """If two peers are connected soon after the start, the first election doesn't wait for a
        whole timeout (spec/peer.md §6)."""
        if self._config.initial_election_tick_advance:
            with suppress(TimeoutError):
                async with asyncio.timeout(FAST_FORWARD_SECONDS_MAX):
                    await self._network.connected(FAST_FORWARD_PEERS_MIN)
                    self._member.fast_forward(self._config.election_ticks - 2)

    # -- leading

    async def hand_over(self, seconds_max: float) -> None:
        """Transfer the leadership before this member stops (spec/cluster.md §4)."""
        member = self._member
        if not member.is_leader or self._is_alone or member.inbox.removed.done():
            return
        links = [
            (since, voter)
            for voter in member.node.conf_state.voters
            if (since := self._network.active_since(voter)) is not None
        ]
        if not links:
            return
        target = min(links)[1]
        self._log.info("leadership transfer starting", target_member_id=f"{target:x}")
        try:
            async with asyncio.timeout(seconds_max):
                await member.move_leader(target)
        except (errors.RequestError, TimeoutError) as error:
            self._log.warn("leadership transfer failed", error=repr(error))
        else:
            self._log.info("leadership transfer finished", target_member_id=f"{target:x}")

    async def _follow_leadership(self) -> None:
        term = 0
        while True:
            term = await self._member.term_started(after=term)
            self._became_leader()

    def _became_leader(self) -> None:
        self._versions.start(self._loop)
        if not self._is_alone:
            return
        wanted = self._versions.wanted([SERVER_VERSION])
        if wanted is not None:
            self._propose_version(wanted)
        self._publish_attributes()

    def _propose_version(self, version: str, is_legacy: bool = False) -> None:
        if is_legacy:
            self._try(
                lambda: self._member.proposals.propose_legacy(put_version(version), None), None
            )
            return
        request = membership_pb2.ClusterVersionSetRequest(ver=version)
        self._propose(Kind.CLUSTER_VERSION_SET, request, None)

    def _end_downgrade(self) -> None:
        self._log.info(
            "the cluster has been downgraded", target_version=self._membership.downgrade_target
        )
        request = membership_pb2.DowngradeInfoSetRequest(enabled=False)
        self._propose(Kind.DOWNGRADE_INFO_SET, request, None)

    # -- publishing

    def _publish(self) -> None:
        if self._is_alone:
            self._publish_attributes()
        else:
            self._run(self._publish_among_others())

    def _publish_attributes(self) -> None:
        """Propose this member's name and client URLs (spec/cluster.md §2.1)."""
        name, client_urls = self._config.name, self._config.advertise_client_urls
        attributes = membership_pb2.ClusterMemberAttrSetRequest(
            member_ID=self._member.member_id,
            member_attributes=membership_pb2.Attributes(name=name, client_urls=client_urls),
        )
        self._propose(Kind.CLUSTER_MEMBER_ATTR_SET, attributes, self._published_attributes)

    async def _publish_among_others(self) -> None:
        """Publish in the form that all members understand.

        A member of 3.4 fails at the newer form (spec/raft-wire.md W6), so the versions of all
        members are requested first, unless the cluster's version excludes 3.4. A member that
        doesn't respond for a while is assumed to be newer."""
        end = self._loop.time() + VERSION_GRACE_SECONDS
        while (minor_version(self._membership.version or "") or (0, 0)) < NO_LEGACY_SINCE:
            versions = await self._versions.ask()
            if needs_legacy(versions):
                self._publish_legacy()
                return
            if None not in versions or self._loop.time() > end:
                break
            await asyncio.sleep(VERSION_ASK_SECONDS)
        self._publish_attributes()

    def _publish_legacy(self) -> None:
        name, client_urls = self._config.name, self._config.advertise_client_urls
        request = put_attributes(self._member.member_id, name, client_urls)
        waiter = CallbackWaiter(self._published_attributes)
        self._try(
            lambda: self._member.proposals.propose_legacy(request, waiter),
            self._published_attributes,
        )

    def _propose(self, kind: Kind, request: Message, done: Done | None) -> None:
        waiter = CallbackWaiter(done) if done else None
        self._try(lambda: self._member.proposals.propose(kind, request, waiter), done)

    def _try(self, propose: Callable[[], None], done: Done | None) -> None:
        """Propose; `done` gets the error if the proposal is rejected, because this member is behind
        with applying."""
        try:
            propose()
        except errors.RequestError as refusal:
            if done is not None:
                done(refusal)

    def _published_attributes(self, error: errors.RequestError | None) -> None:
        if error is None and not self.published.done():
            self._log.info(
                "published local member to cluster through raft",
                local_member_id=f"{self._member.member_id:x}",
            )
            self.published.set_result(None)
        elif error is not None and not self._member.is_stopped:
            # Not at once: a leader that has been removed rejects every proposal until it ends.
            self._loop.call_later(PROPOSE_RETRY_SECONDS, self._publish)
