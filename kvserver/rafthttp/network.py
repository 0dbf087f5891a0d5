"""Routes raft's messages to and from all other members.

After every applied configuration change, `reconcile` connects to new members and disconnects from
removed members. A message to an unknown member is dropped. If that message is a snapshot, a failure
is reported to raft, because raft waits for the result of every snapshot. Nothing here blocks raft
or calls it from within `send`.

A *remote* (spec/peer.md §3.4) is a sender that the membership doesn't contain yet, because this
member lags behind. Messages to a remote are sent by POST, to the URLs in its request's headers.

Used only on the event loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress

from kvserver.limits import PEER_HEARTBEAT_SECONDS, PEER_IO_SECONDS_MIN, PEER_STABLE_SECONDS
from kvserver.membership import Member, Membership
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.admission.identity import Identity, PeerRequestRejected
from kvserver.rafthttp.admission.rule import is_stranger
from kvserver.rafthttp.frames import EntryCache
from kvserver.rafthttp.health_checker import HealthChecker
from kvserver.rafthttp.http_client import HttpClient, PeerUnreachable
from kvserver.rafthttp.joining import members_of
from kvserver.rafthttp.peer import MESSAGE, Peer, PeerContext, RaftHandler
from kvserver.rafthttp.peer_urls import PeerUrls, is_peer_url
from kvserver.rafthttp.pipeline import Pipeline
from kvserver.rafthttp.snapshot_sender import SnapshotSender
from kvserver.rafthttp.stats import PeerStats

REMOTES_MAX = 64
STOP_REPORT_SECONDS = 0.5


class PeerNetwork:
    """Manages one `Peer` for each other member, and routes messages to them."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        identity: Identity,
        client: HttpClient,
        membership: Membership,
        raft: RaftHandler,
        snapshots: SnapshotSender,
        log: Logger,
        read_seconds_max: float = PEER_IO_SECONDS_MIN,
        write_seconds_max: float = PEER_IO_SECONDS_MIN,
    ) -> None:
        """A peer stream is closed and reopened if reading stalls for `read_seconds_max`, or if
        writing stalls for `write_seconds_max`."""
        self.identity = identity
        self.client = client
        self.stats: dict[int, PeerStats] = {}
        """Traffic statistics by member ID. Senders that aren't known as members yet have no
        statistics."""
        self._health_checker = HealthChecker(loop, clock, client, identity, self.peers, log)
        self._loop = loop
        self._clock = clock
        self._membership = membership
        self._raft = raft
        self._snapshots = snapshots
        timeouts = stream_timeouts(read_seconds_max, write_seconds_max)
        self._context = PeerContext(
            loop, clock, identity, client, raft, log, EntryCache(), asyncio.Event(), *timeouts
        )
        self._peers: dict[int, Peer] = {}
        self._remotes: dict[int, Pipeline] = {}
        self._checked_senders: set[int] = set()
        self._is_stopped = False
        self._is_before_election = False
        self._timer: asyncio.TimerHandle | None = None

    # -- peers

    def start(self) -> None:
        gate = self.identity.gate
        self._is_before_election = gate is not None and not gate.is_binding
        self._health_checker.start()
        self._timer = self._loop.call_later(PEER_HEARTBEAT_SECONDS, self._heartbeat)

    def stop(self) -> None:
        self._is_stopped = True
        self._snapshots.stop()
        self._health_checker.stop()
        self.client.stop()
        if self._timer is not None:
            self._timer.cancel()
        for peer_id in list(self._peers):
            self._peers.pop(peer_id).stop()
        for remote in self._remotes.values():
            remote.stop()

    def reconcile(self) -> None:
        """Connect to all current members of the cluster, and disconnect from all others."""
        local_id = self.identity.member_id
        members = {m.id: m for m in self._membership.known_members() if m.id != local_id}
        for peer_id in [peer_id for peer_id in self._peers if peer_id not in members]:
            self._peers.pop(peer_id).stop()
        if self._is_stopped:
            return
        for peer_id, member in members.items():
            peer = self._peers.get(peer_id)
            if peer is not None:
                peer.urls.replace(member.peer_urls)
                continue
            remote = self._remotes.pop(peer_id, None)
            if remote is not None:
                remote.stop()
            urls = PeerUrls(member.peer_urls)
            self._peers[peer_id] = Peer(self._context, peer_id, urls, self.stats_of(peer_id))

    def stats_of(self, peer_id: int) -> PeerStats:
        """Return the traffic statistics of a current or former member. They are created on first
        use."""
        return self.stats.setdefault(peer_id, PeerStats())

    def peers(self) -> list[Peer]:
        return list(self._peers.values())

    def reconnect(self, member_id: int) -> None:
        """Close the streams with a member. This member's own ID stands for all its peers."""
        for peer in self._peers.values():
            if member_id in (peer.id, self.identity.member_id):
                peer.reconnect()

    async def ask_if_removed(self, member: Member) -> None:
        """Report to raft if `member` responds that this member was removed. For a member that has
        no streams."""
        path = f"/raft/stream/{MESSAGE}/{format_id(self.identity.member_id)}"
        headers = self.identity._replace(gate=None).request_headers(to=member.id)
        for url in member.peer_urls:
            with suppress(PeerUnreachable):
                if (await self.client.request(url, "GET", path, headers)).status == 410:
                    self._raft.report_removed()

    async def report_stop(self) -> None:
        """Begin a new generation of this member's directory, and report it to the peers that
        respond in time. They then recognize every earlier copy of the directory."""
        gate = self.identity.gate
        with suppress(OSError, TimeoutError):
            if gate and await gate.begin_generation():
                peers = [peer for peer in self.peers() if peer.active_since is not None]
                async with asyncio.timeout(STOP_REPORT_SECONDS):
                    await asyncio.gather(*map(self._health_checker.probe, peers))

    # -- sending

    def send(self, messages: Sequence[Message]) -> None:
        """Queue each raft message for the member that it is addressed to. This method never blocks,
        and never calls back into raft."""
        if self._is_stopped or self.identity.is_closed:
            return
        if self._is_before_election:
            self._reconnect_at_first_election()
        if len(messages) > 1 and messages[-1].type is MessageType.APPEND_RESPONSE:
            messages = without_stale_acknowledgements(messages)
        for message in messages:
            if message.type is MessageType.SNAPSHOT:
                self._send_snapshot(message)
                continue
            peer = self._peers.get(message.to)
            if peer is not None:
                peer.send(message)
            elif message.to in self._remotes:
                self._remotes[message.to].send(message)

    def _reconnect_at_first_election(self) -> None:
        """Make founders compare their directory IDs again, once these have become binding."""
        gate = self.identity.gate
        if gate and gate.is_binding:
            self._is_before_election = False
            for member_id in gate.facts().record.ids.keys() - {self.identity.member_id}:
                self.reconnect(member_id)

    def abort_snapshots(self) -> None:
        self._snapshots.abort()

    def _send_snapshot(self, message: Message) -> None:
        peer = self._peers.get(message.to)
        if peer is None:
            self._loop.call_soon(self._raft.report_snapshot, message.to, False)
        else:
            self._snapshots.send(peer, message)

    def _heartbeat(self) -> None:
        self._timer = self._loop.call_later(PEER_HEARTBEAT_SECONDS, self._heartbeat)
        for peer in list(self._peers.values()):
            peer.send_heartbeats()

    # -- receiving

    def peer_for_stream(self, peer_id: int, urls: str) -> Peer:
        """Return the peer that is requesting a stream. Raises `PeerRequestRejected` if the sender
        was removed or is unknown. For an unknown sender, its comma-separated peer `urls` are
        remembered (`add_remote`)."""
        if self._membership.is_removed(peer_id):
            raise PeerRequestRejected(410, "removed member")
        peer = self._peers.get(peer_id)
        if peer is None or self._is_stopped:
            self.add_remote(peer_id, urls)
            raise PeerRequestRejected(404, "error sender not found")
        return peer

    def check_sender(self, peer_id: int) -> None:
        """Raise `PeerRequestRejected` with status 403 if `peer_id` was removed from the cluster.
        That status makes the sender stop permanently."""
        if self._membership.is_removed(peer_id):
            raise PeerRequestRejected(403, "cannot process message from removed member")

    async def check_history(self, peer_id: int, urls: str) -> None:
        """Raise `PeerRequestRejected` if an unknown sender, at the comma-separated `urls`, has
        another history than this member."""
        removed = self._membership.removed()
        if peer_id in self._peers or peer_id in self._checked_senders or not removed:
            return
        members = [member.id for member in self._membership.known_members()]
        if is_stranger(members, removed, await self._listed_at(urls)):
            raise PeerRequestRejected(412, "the sender is not a member of this cluster")
        if len(self._checked_senders) < REMOTES_MAX:
            self._checked_senders.add(peer_id)

    async def _listed_at(self, urls: str) -> list[int]:
        for url in filter(is_peer_url, urls.split(",")):
            with suppress(PeerUnreachable):
                if listing := members_of(await self.client.request(url, "GET", "/members")):
                    _, members = listing
                    return [member.id for member in members]
        return []

    def add_remote(self, peer_id: int, urls: str) -> None:
        """Remember the comma-separated `urls` of a sender that isn't known as a member yet, so that
        raft can respond to it. Does nothing if a URL is invalid or there are too many remotes."""
        known = (*self._peers, *self._remotes, self.identity.member_id)
        if self._is_stopped or peer_id in known or len(self._remotes) >= REMOTES_MAX:
            return
        listed = tuple(url for url in urls.split(",") if url)
        if not listed or not all(map(is_peer_url, listed)):
            return
        self._remotes[peer_id] = Pipeline(
            loop=self._loop,
            client=self.client,
            identity=self.identity,
            urls=PeerUrls(listed),
            on_up=lambda: None,
            on_failed=lambda reason: None,
            on_removed=self._raft.report_removed,
            stats=PeerStats(),
        )

    def receive(self, message: Message, size_bytes: int = 0) -> None:
        """Pass to raft a message that another member sent by POST instead of on a stream."""
        if message.from_ in self._peers:
            self.stats_of(message.from_).received_bytes += size_bytes
        self._raft.receive((message,))

    # -- connection state

    def active_since(self, peer_id: int) -> float | None:
        """Return the monotonic time since which the peer has been connected, or None if it
        isn't."""
        peer = self._peers.get(peer_id)
        return None if peer is None else peer.active_since

    def is_stable(self, peer_id: int) -> bool:
        """Whether the peer has been connected long enough to count as healthy when a membership
        change is checked."""
        since = self.active_since(peer_id)
        return since is not None and self._clock.monotonic() - since >= PEER_STABLE_SECONDS

    def active_count(self) -> int:
        return sum(1 for peer in self._peers.values() if peer.active_since is not None)

    async def connected(self, count: int) -> None:
        """Wait until at least `count` peers are connected."""
        while self.active_count() < count:
            self._context.activated.clear()
            await self._context.activated.wait()


def stream_timeouts(read_seconds: float, write_seconds: float) -> tuple[float, int]:
    """Return the two limits after which a stalled peer stream is closed: the read timeout in
    seconds, and the write timeout as a number of heartbeat intervals."""
    read_seconds = max(read_seconds, PEER_IO_SECONDS_MIN)
    write_seconds = max(write_seconds, PEER_IO_SECONDS_MIN)
    return read_seconds, 1 + math.ceil(write_seconds / PEER_HEARTBEAT_SECONDS)


def without_stale_acknowledgements(messages: Sequence[Message]) -> Sequence[Message]:
    """Return `messages` without redundant acknowledgements. Of several successful append responses
    in a row to the same leader, only the last is kept."""
    kept: list[Message] = []
    for message in messages:
        if (
            kept
            and message.type is MessageType.APPEND_RESPONSE
            and not message.reject
            and kept[-1].type is MessageType.APPEND_RESPONSE
            and not kept[-1].reject
            and kept[-1].to == message.to
            and kept[-1].term == message.term
        ):
            kept[-1] = message
        else:
            kept.append(message)
    return kept
