"""The connections to all other members.

They follow the membership: `reconcile` is called after every applied conf change. Messages to
unknown members are dropped silently, except snapshots: the result of each must be reported to raft.
Nothing here blocks raft or calls it from within `send`.

A *remote* (spec/peer.md §3.4) is a sender that the membership doesn't contain yet, because this
member lags behind: it is answered by POST at the URLs it sent, until the membership contains it.

Owner: the event loop.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Sequence
from ipaddress import IPv6Address

from kvserver.limits import PEER_HEARTBEAT_SECONDS, PEER_IO_SECONDS_MIN, PEER_STABLE_SECONDS
from kvserver.membership import Membership
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.raft import Message, MessageType
from kvserver.rafthttp.frames import EntryCache
from kvserver.rafthttp.health_checker import HealthChecker
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.identity import Identity, RefusedPeer
from kvserver.rafthttp.peer import Peer, RaftSide
from kvserver.rafthttp.pipeline import Pipeline
from kvserver.rafthttp.snapshot_sender import SnapshotSender
from kvserver.rafthttp.stats import PeerStats
from kvserver.rafthttp.stream_reader import PeerStreamReader, Urls

PEER_URL = re.compile(
    r"(?:https?|unixs?)://(?:[\w.-]+|\[(?P<ipv6>[\da-fA-F:.]+)(?:%25[\w.-]+)?\]):(?P<port>\d{1,5})"
    r"|unixs?://[\w./-]+",
    re.ASCII,
)
REMOTES_MAX = 64
COMPLAINT_SECONDS = 30.0
COMPLAINT_SECONDS_MIN = 1.0


class Remote:
    """A member that is only responded to."""

    def __init__(self, urls: Urls, pipeline: Pipeline) -> None:
        self.urls = urls
        self.pipeline = pipeline


class PeerNetwork:
    """Peers by member id."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        identity: Identity,
        client: HttpClient,
        membership: Membership,
        raft: RaftSide,
        snapshots: SnapshotSender,
        log: Logger,
        read_seconds_max: float = PEER_IO_SECONDS_MIN,
        write_seconds_max: float = PEER_IO_SECONDS_MIN,
    ) -> None:
        """A stream that receives or sends nothing for longer than these is closed and dialled
        again."""
        self.identity = identity
        self.client = client
        self.stats: dict[int, PeerStats] = {}
        """By member ID, without remotes."""
        self._health_checker = HealthChecker(loop, clock, self.client, self.peers, log)
        self._loop = loop
        self._clock = clock
        self._membership = membership
        self._raft = raft
        self._snapshots = snapshots
        self._log = log
        self._read_seconds_max, self._stuck_heartbeats_max = io_deadlines(
            read_seconds_max, write_seconds_max
        )
        self._cache = EntryCache()
        self._peers: dict[int, Peer] = {}
        self._remotes: dict[int, Remote] = {}
        self._complaints: dict[int, tuple[str, float]] = {}
        """The last log message about each broken connection, and when it was written."""
        self._link_waiters: list[asyncio.Future[None]] = []
        self._is_stopped = False
        self._timer: asyncio.TimerHandle | None = None

    # -- who there is

    def start(self) -> None:
        self._health_checker.start()
        self._timer = self._loop.call_later(PEER_HEARTBEAT_SECONDS, self._heartbeat)

    def stop(self) -> None:
        self._is_stopped = True
        self._snapshots.stop()
        self._health_checker.stop()
        self.client.stop()
        if self._timer is not None:
            self._timer.cancel()
        for number in list(self._peers):
            self._drop(number)
        for remote in self._remotes.values():
            remote.pipeline.stop()

    def reconcile(self) -> None:
        """Connect to the members that the membership contains now, and to no others."""
        own = self.identity.member_id
        wanted = {m.id: m for m in self._membership.known_members(own) if m.id != own}
        for number in [number for number in self._peers if number not in wanted]:
            self._drop(number)
        if self._is_stopped:
            return
        for number, member in wanted.items():
            known = self._peers.get(number)
            if known is not None:
                known.urls.replace(member.peer_urls)
                continue
            remote = self._remotes.pop(number, None)
            if remote is not None:
                remote.pipeline.stop()
            self._peers[number] = self._make_peer(number, member.peer_urls)

    def _drop(self, number: int) -> None:
        self._complaints.pop(number, None)
        self._peers.pop(number).stop()

    def _make_peer(self, number: int, urls: tuple[str, ...]) -> Peer:
        return Peer(
            number,
            Urls(urls),
            self._cache,
            self,
            self._make_dialler,
            self._make_pipeline,
            self._stuck_heartbeats_max,
            self.figures_of(number),
        )

    def _make_dialler(self, peer: Peer, kind: str) -> PeerStreamReader:
        return PeerStreamReader(
            loop=self._loop,
            client=self.client,
            identity=self.identity,
            peer_id=peer.id,
            kind=kind,
            urls=peer.urls,
            silence_seconds_max=self._read_seconds_max,
            receive=self._raft.receive,
            on_up=peer.up,
            on_down=peer.down,
            on_removed=self._raft.note_removed,
            stats=peer.stats,
            log=self._log,
        )

    def _make_pipeline(self, peer: Peer) -> Pipeline:
        return Pipeline(
            loop=self._loop,
            client=self.client,
            identity=self.identity,
            urls=peer.urls,
            on_up=peer.up,
            on_failed=peer.failed,
            on_removed=self._raft.note_removed,
            stats=peer.stats,
        )

    def figures_of(self, number: int) -> PeerStats:
        """Statistics of a member, present or former."""
        return self.stats.setdefault(number, PeerStats())

    def peer(self, number: int) -> Peer | None:
        return self._peers.get(number)

    def peers(self) -> list[Peer]:
        return list(self._peers.values())

    # -- out

    def send(self, messages: Sequence[Message]) -> None:
        """Queue messages for their members. Never blocks, never calls raft."""
        if self._is_stopped:
            return
        if len(messages) > 1 and messages[-1].type is MessageType.APPEND_RESPONSE:
            messages = without_stale_acknowledgements(messages)
        for message in messages:
            if message.type is MessageType.SNAPSHOT:
                self._send_snapshot(message)
                continue
            peer = self._peers.get(message.to)
            if peer is not None:
                peer.send(message)
            elif (remote := self._remotes.get(message.to)) is not None:
                remote.pipeline.send(message)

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

    # -- in

    def peer_for_stream(self, number: int, urls: str) -> Peer:
        """The peer that dials this member. Raises `RefusedPeer`."""
        if self._membership.is_removed(number):
            raise RefusedPeer(410, "removed member")
        peer = self._peers.get(number)
        if peer is None or self._is_stopped:
            self.note_remote(number, urls)
            raise RefusedPeer(404, "error sender not found")
        return peer

    def check_sender(self, number: int) -> None:
        """403 stops the other process for good: it is for removed members only."""
        if self._membership.is_removed(number):
            raise RefusedPeer(403, "cannot process message from removed member")

    def note_remote(self, number: int, urls: str) -> None:
        known = (*self._peers, *self._remotes, self.identity.member_id)
        if self._is_stopped or number in known or len(self._remotes) >= REMOTES_MAX:
            return
        listed = tuple(url for url in urls.split(",") if url)
        if not listed or not all(map(is_peer_url, listed)):
            return
        found = Urls(listed)
        pipeline = Pipeline(
            loop=self._loop,
            client=self.client,
            identity=self.identity,
            urls=found,
            on_up=lambda: None,
            on_failed=lambda reason: None,
            on_removed=self._raft.note_removed,
            stats=PeerStats(),
        )
        self._remotes[number] = Remote(found, pipeline)

    def receive(self, message: Message, size_bytes: int = 0) -> None:
        """Receive a message that was sent with POST."""
        if message.from_ in self._peers:
            self.figures_of(message.from_).received_bytes += size_bytes
        self._raft.receive((message,))

    # -- the links

    def active_since(self, number: int) -> float | None:
        """When the link to the member came up (monotonic), or None while it is down."""
        peer = self._peers.get(number)
        return None if peer is None else peer.active_since

    def is_stable(self, number: int) -> bool:
        """Whether the connection has been up long enough for strict checks (spec/cluster.md
        §3.6)."""
        since = self.active_since(number)
        return since is not None and self.now() - since >= PEER_STABLE_SECONDS

    def active_count(self) -> int:
        return sum(1 for peer in self._peers.values() if peer.active_since is not None)

    async def connected(self, count: int) -> None:
        """Wait until so many links are up."""
        while self.active_count() < count:
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._link_waiters.append(waiter)
            await waiter

    # -- reports of peers (peer.Events)

    def queue_is_full(self, peer: Peer, message: Message) -> None:
        self._log.warn(
            "dropped internal Raft message since sending buffer is full",
            message_type=message.type.name,
            local_member_id=format_id(self.identity.member_id),
            remote_peer_id=format_id(peer.id),
            remote_peer_active=peer.active_since is not None,
        )
        self.dropped(peer.id)

    def dropped(self, peer_id: int) -> None:
        self.figures_of(peer_id).sent_failures += 1
        if not self._is_stopped:
            self._loop.call_soon(self._raft.report_unreachable, peer_id)

    def changed(self, peer_id: int, is_active: bool, reason: str) -> None:
        if self._is_stopped:
            return
        if is_active:
            self._log.info("peer became active", peer_id=format_id(peer_id))
            waiters, self._link_waiters = self._link_waiters, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)
        else:
            self.figures_of(peer_id).disconnects += 1
            self._log.warn("peer became inactive", peer_id=format_id(peer_id), error=reason)

    def unreachable(self, peer_id: int, reason: str) -> None:
        """Ten connection attempts per second may fail, so each reason is logged once, and again
        after a while."""
        if self._is_stopped:
            return
        told, at = self._complaints.get(peer_id, ("", 0.0))
        now = self.now()
        if (reason == told and now - at < COMPLAINT_SECONDS) or now - at < COMPLAINT_SECONDS_MIN:
            return
        self._complaints[peer_id] = reason, now
        self._log.warn("failed to reach a peer", peer_id=format_id(peer_id), error=reason)

    def now(self) -> float:
        return self._clock.monotonic()


def io_deadlines(read_seconds: float, write_seconds: float) -> tuple[float, int]:
    """(seconds without a byte, heartbeats in a row that could not leave) that end a stream. The
    first of those heartbeats starts the clock."""
    reading, writing = (max(asked, PEER_IO_SECONDS_MIN) for asked in (read_seconds, write_seconds))
    return reading, 1 + math.ceil(writing / PEER_HEARTBEAT_SECONDS)


def without_stale_acknowledgements(messages: Sequence[Message]) -> Sequence[Message]:
    """Of several acknowledgements to one leader, only the last one is needed."""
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


def is_peer_url(url: str) -> bool:
    """Scheme, host and port and nothing more (spec/cluster.md §3.1). This is stricter than Python's
    parser, because etcd members stop at a URL that theirs rejects, such as one that ends in `/`."""
    found = PEER_URL.fullmatch(url)
    try:
        if found is not None and found["ipv6"]:
            IPv6Address(found["ipv6"])
        return found is not None and int(found["port"] or 0) <= 0xFFFF
    except ValueError:
        return False
