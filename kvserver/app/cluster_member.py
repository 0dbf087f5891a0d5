"""The background tasks with which a member takes part in its cluster.

- After its start, the member publishes its name and client URLs by proposing them through raft.
- If its member list may differ from the cluster's, it adopts a peer's list. This is called
  "confirming" the list.
- While it leads, it fetches the members' server versions, and sets the cluster version from them.
- It checks for keys of etcd's old v2 API, which Keydeck would lose."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from google.protobuf.message import Message

from kvserver import errors
from kvserver.app.recovery.known_history import check_repaired
from kvserver.apply.command import Kind
from kvserver.member.applying.apply_loop import ApplyLoop
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.consensus.membership_tracker import MembershipTracker
from kvserver.member.consensus.ticker import Ticker
from kvserver.member.entry_forms import NEW_FORMS_SINCE, UNDECIDED
from kvserver.member.loop import MemberLoop
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.membership import Membership
from kvserver.membership.legacy_requests import refuse_v2_keys
from kvserver.proto import membership_pb2
from kvserver.raft.rawnode import RawNode
from kvserver.rafthttp.admission.new_term import has_quorum
from kvserver.rafthttp.http_client import PeerUnreachable
from kvserver.rafthttp.joining import UNCONFIRMED_HEADER, members_of
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.version_monitor import VersionMonitor, Versions
from kvserver.storage.member_record import MemberRecord

CONFIRM_RETRY_SECONDS = 0.5
FAST_FORWARD_PEERS_MIN = 2
FAST_FORWARD_SECONDS_MAX = 5.0
FAST_FORWARD_TICKS_LEFT = 2
PROPOSE_RETRY_SECONDS = 0.2
VERSION_GRACE_SECONDS = 2.0
VERSION_RETRY_SECONDS = 0.1
V2_CHECK_SECONDS = 5.0
NO_V2_API_SINCE = (3, 6)


class ClusterMember:
    """Runs a member's cluster tasks: publishing its name and URLs, and monitoring versions. Used
    only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        membership: Membership,
        leadership: Leadership,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        apply_loop: ApplyLoop,
        ticker: Ticker,
        membership_tracker: MembershipTracker,
        main_loop: MemberLoop,
        network: PeerNetwork,
        record: MemberRecord,
        save_record: Callable[[MemberRecord], None],
    ) -> None:
        self.published: asyncio.Future[None] = runtime.loop.create_future()
        """A future that completes when the cluster knows this member's name and client URLs."""
        self._loop = runtime.loop
        self._config = runtime.config
        self._log = runtime.log
        self._node = node
        self._leadership = leadership
        self._proposals = proposals
        self._reads = reads
        self._apply_loop = apply_loop
        self._ticker = ticker
        self._membership_tracker = membership_tracker
        self._main_loop = main_loop
        self._membership = membership
        self._forms = proposals.forms
        self._network = network
        self._record = record
        self._save_record = save_record
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_confirming = False
        self._versions = VersionMonitor(
            client=network.client,
            member_id=node.id,
            members=self._membership.members,
            current=lambda: self._membership.version,
            downgrade_target=lambda: self._membership.downgrade_target,
            poll_seconds=runtime.limits.version_poll_seconds,
            downgrade_check_seconds=self._config.downgrade_check_time,
            is_leader=lambda: leadership.is_leader and not runtime.scheduler.is_stopped,
            update_version=self._update_version,
            end_downgrade=self._end_downgrade,
        )

    def start(self) -> None:
        self._network.start()
        self._network.reconcile()
        self._start_task(self._publish_and_monitor_versions())
        self._start_task(self._fast_forward())
        self.confirm_members()

    def stop(self) -> None:
        self._versions.stop()
        for task in self._tasks:
            task.cancel()

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.result()  # an error stops the member

    async def _fast_forward(self) -> None:
        """Shorten the first election timeout if two peers connect soon after the start
        (spec/peer.md §6)."""
        if self._config.initial_election_tick_advance:
            with suppress(TimeoutError):
                async with asyncio.timeout(FAST_FORWARD_SECONDS_MAX):
                    await self._network.connected(FAST_FORWARD_PEERS_MIN)
                    self._ticker.fast_forward(self._config.election_ticks - FAST_FORWARD_TICKS_LEFT)

    # -- confirming the member list (spec/raft-wire.md §4)

    def confirm_members(self) -> None:
        """If this member's member list may differ from the cluster's, start a task that fetches and
        adopts a peer's list. `MembershipTracker.adopt` explains how the lists can differ."""
        if self._membership.is_unconfirmed and not self._is_confirming:
            self._is_confirming = True
            self._start_task(self._confirm_members())

    async def _confirm_members(self) -> None:
        while self._membership.is_unconfirmed:
            if not await self._confirm_with_any():
                await asyncio.sleep(CONFIRM_RETRY_SECONDS)
        self._is_confirming = False

    async def _confirm_with_any(self) -> bool:
        """Ask one peer after another for its member list. Return whether the list is confirmed."""
        await self._leadership.leader_known()
        peers = [m for m in self._membership.known_members() if m.id != self._node.id]
        # Ask the leader first, and members that have never started last.
        peers.sort(key=lambda peer: (peer.id != self._leadership.leader, not peer.is_started))
        for peer in peers:
            for url in peer.peer_urls:
                with suppress(errors.RequestError, PeerUnreachable):
                    await self._confirm_with(url)
                if not self._membership.is_unconfirmed:
                    return True
        return False

    async def _confirm_with(self, url: str) -> None:
        """Adopt the member list of the peer at `url`.

        The list is fetched between two linearizable reads. If this member applies no conf change
        between the reads, both members have applied the same conf changes."""
        client = self._network.client
        await self._reads.readable()
        updates_before = self._membership_tracker.updates
        if not await has_quorum(client, url):
            return
        response = await client.request(url, "GET", "/members")
        listing = members_of(response)
        if listing is None:
            return
        cluster_id, members = listing
        if cluster_id != self._network.identity.cluster_id:
            return
        await self._reads.readable()
        awaits_snapshot = self._node.term_at(self._apply_loop.applied_index) is None
        is_current = self._membership_tracker.updates == updates_before and not awaits_snapshot
        if is_current and UNCONFIRMED_HEADER not in response.headers:
            self._main_loop.confirm_members(members)

    # -- leading

    async def _publish_and_monitor_versions(self) -> None:
        await self._publish()
        self._start_task(self._warn_of_v2_keys())
        term = 0
        while True:
            term = await self._leadership.term_started(after=term)
            self._versions.start(self._loop)

    def _update_version(self, versions: Versions) -> None:
        self._forms.servers = versions
        desired = self._versions.desired_version(versions.values())
        if desired is not None:
            request = membership_pb2.ClusterVersionSetRequest(ver=desired)
            self._propose(Kind.CLUSTER_VERSION_SET, request)

    def _end_downgrade(self) -> None:
        self._log.info(
            "the cluster has been downgraded", target_version=self._membership.downgrade_target
        )
        request = membership_pb2.DowngradeInfoSetRequest(enabled=False)
        self._propose(Kind.DOWNGRADE_INFO_SET, request)

    def _propose(self, kind: Kind, request: Message) -> None:
        with suppress(errors.RequestError):  # the version monitor proposes the request again
            self._proposals.propose(kind, request, None)

    # -- publishing

    async def _publish(self) -> None:
        """Publish this member's name and client URLs through raft, retrying until that succeeds
        (spec/cluster.md §2.1). The member first catches up with the raft log, to learn the cluster
        version that determines the request's format."""
        while True:
            await self._leadership.leader_known()
            # A new member waits until it has received its data, because raft ignores the responses
            # to its reads until then.
            if not self._node.conf_state.voters:
                await asyncio.sleep(self._config.heartbeat_seconds)
                continue
            try:
                await self._reads.readable()
                check_repaired(self._apply_loop, self._record, self._save_record)
                self._drop_or_refuse_v2_keys()
                await self._learn_versions()
                await self._propose_attributes()
                break
            except errors.LeaderChanged:
                continue
            except errors.RequestError:
                # Pause before the retry, because a removed leader rejects every proposal at once.
                await asyncio.sleep(PROPOSE_RETRY_SECONDS)
        self._log.info(
            "published local member to cluster through raft",
            local_member_id=f"{self._node.id:x}",
        )
        self.published.set_result(None)

    async def _learn_versions(self) -> None:
        """Fetch the members' server versions if they are needed to encode proposals that every
        member understands. In a new cluster, wait a while for members that haven't started yet."""
        forms = self._forms
        if forms.cluster_version >= NEW_FORMS_SINCE and len(self._membership.members()) > 1:
            # Without reported versions, every member is assumed to have the cluster's version.
            forms.servers = {}
            return
        deadline = self._loop.time() + VERSION_GRACE_SECONDS
        versions = await self._versions.fetch_versions()
        while (
            None in versions.values()
            and forms.cluster_version == UNDECIDED
            and self._loop.time() < deadline
        ):
            await asyncio.sleep(VERSION_RETRY_SECONDS)
            versions = await self._versions.fetch_versions()
        forms.servers = versions
        if self._leadership.is_leader:
            self._update_version(versions)

    async def _propose_attributes(self) -> None:
        name = self._config.name
        client_urls = self._config.advertise_client_urls
        request = membership_pb2.ClusterMemberAttrSetRequest(
            member_ID=self._node.id,
            member_attributes=membership_pb2.Attributes(name=name, client_urls=client_urls),
        )
        outcomes: asyncio.Queue[errors.RequestError | None] = asyncio.Queue()
        waiter = CallbackWaiter(outcomes.put_nowait)
        self._proposals.propose(Kind.CLUSTER_MEMBER_ATTR_SET, request, waiter)
        error = await outcomes.get()
        if error is not None:
            raise error

    # -- keys of the v2 API, which arrive from members up to 3.5 with the log or a snapshot

    def _drop_or_refuse_v2_keys(self) -> None:
        if self._config.drops_v2_keys:
            self._membership.remove_v2_keys("", is_recursive=True)
        else:
            refuse_v2_keys(self._membership)

    async def _warn_of_v2_keys(self) -> None:
        """Log an error once the cluster has keys written through etcd's v2 API. The member doesn't
        stop, because a single v2 write could then take down a quorum."""
        while self._forms.cluster_version < NO_V2_API_SINCE and not self._config.drops_v2_keys:
            try:
                refuse_v2_keys(self._membership)
            except errors.FatalError as error:
                self._log.error(
                    "the cluster has keys of the v2 API, so this member will refuse to start again",
                    error=str(error),
                )
                return
            await asyncio.sleep(V2_CHECK_SECONDS)
