"""The network between machines: each direction of a link can delay, drop, duplicate, reorder or be
cut.

Raft messages are packets that may be lost. Calls (of clients to members, and between members over
HTTP) use connections: data arrives eventually or the connection breaks. On a cut link nothing
arrives, and the caller's deadline ends the call.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvserver.membership import Member, Membership
from kvserver.raft.codec import decode_message, encode_message
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.admission import rule
from kvserver.rafthttp.admission.facts import Facts
from kvserver.rafthttp.admission.gate import NotAdmitted
from kvserver.rafthttp.admission.identity import Identity, PeerRequestRejected
from kvserver.rafthttp.http_client import HttpClient, PeerResponse, PeerUnreachable
from kvserver.rafthttp.network import without_stale_acknowledgements
from kvserver.rafthttp.peer import RaftHandler
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.pipeline import AT_MOST_ONCE
from kvserver.rafthttp.snapshot_sender import SnapshotSender
from kvserver.rafthttp.stats import PeerStats
from kvserver.rafthttp.transfer import ROWS_HEADER
from kvserver.transport import HttpRequest, HttpResponse
from kvserver.transport.remote import Remote
from tests.support.sim import old_reads
from tests.support.sim.world import World

if TYPE_CHECKING:
    from tests.support.sim.machine import Process

DIAL_SECONDS = 2.0
STABLE_SECONDS = 5.0
Link = tuple[str, str]


@dataclass
class LinkConditions:
    """The current fault probabilities and delays (in seconds) of all links."""

    drop: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    delay_min: float = 0.0002
    delay_max: float = 0.002


class Fabric:
    """The simulated network: all links, and the processes at their ends."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.is_dead = False
        self.paused = None
        self.conditions = LinkConditions()
        self.cut: set[Link] = set()
        self.slow: dict[Link, float] = {}
        self.distance_seconds = 0.0
        """Extra delay of each message between two members."""
        self.encodes = False
        """Whether raft messages are encoded and decoded."""
        self.processes: dict[str, Process] = {}
        """Running processes by machine name."""
        self.names: dict[int, str] = {}
        """Machine names by member ID."""
        self.urls: dict[str, str] = {}
        """Machine names by peer URL."""
        self.on_database: Callable[[str, str], None] | None = None
        """Called with sender and receiver when a database transfer begins."""
        self.close_notice_chance = 0.6
        """Probability that connections of a dead process are closed by its kernel (streams.py)."""
        self.stream_rng = world.rng("streams")
        self._rng = world.rng("network")
        self._last: dict[Link, float] = {}
        self._since: dict[Link, float] = {}

    def on_death(self, reason: str) -> None:
        raise AssertionError("the network cannot die")

    def on_failure(self, error: BaseException) -> None:
        raise error

    # -- links

    def set_cut(self, links: Iterable[Link]) -> None:
        before, self.cut = self.cut, set(links)
        for link in sorted(before - self.cut):
            self._since[link] = self.world.now

    def note_start(self, name: str) -> None:
        for other in self.urls.values():
            self._since[name, other] = self._since[other, name] = self.world.now

    def up_since(self, local: str, remote: str) -> float | None:
        """Return the time since which both link directions and the other process have been up, or
        None."""
        links = (local, remote), (remote, local)
        if remote not in self.processes or any(link in self.cut for link in links):
            return None
        return max(self._since.get(link, 0.0) for link in links)

    def delay(self, link: Link) -> float:
        conditions = self.conditions
        return self._rng.uniform(conditions.delay_min, conditions.delay_max) + self.slow.get(
            link, 0.0
        )

    def _message_delay(self, link: Link) -> float:
        """Return the delay of a whole message, including the distance. Streams (streams.py) don't
        add the distance to each small chunk, or a database transfer would take minutes."""
        is_between_members = self.distance_seconds and set(link) <= set(self.urls.values())
        return self.delay(link) + (self.distance_seconds if is_between_members else 0.0)

    # -- packets

    def send_raft(self, source: Process, to: int, messages: Sequence[Message]) -> None:
        name = self.names.get(to)
        if name is None:
            return
        link = source.name, name
        rng, conditions = self._rng, self.conditions
        if link in self.cut or (conditions.drop and rng.random() < conditions.drop):
            self._lost(source, to)
            return
        arrives = self.world.now + self._message_delay(link)
        if conditions.reorder and rng.random() < conditions.reorder:
            arrives += rng.uniform(0, 0.3)
        else:
            arrives = self._last[link] = max(self._last.get(link, 0.0), arrives)
        gate = source.network.identity.gate
        packet = link, source, to, gate and gate.facts()
        self.world.call_at(arrives, self, self._arrive_raft, *packet, messages)
        if conditions.duplicate and rng.random() < conditions.duplicate:
            once = AT_MOST_ONCE if source.machine.settings.has_old_reads else (MessageType.PROPOSE,)
            messages = [m for m in messages if m.type not in once]
            later = arrives + rng.uniform(0, 0.5)
            self.world.call_at(later, self, self._arrive_raft, *packet, messages)

    def _arrive_raft(
        self, link: Link, source: Process, to: int, facts: Facts | None, messages: Sequence[Message]
    ) -> None:
        process = self.processes.get(link[1])
        if process is None or link in self.cut or process.member_id != to:
            self._lost(source, to)
            return
        if process.core.state.membership.is_removed(source.member_id):
            if self.processes.get(source.name) is source:  # responses with status 410 and 403
                self.world.call_later(
                    self._message_delay(link),
                    source.loop,
                    source.core.member.inbox.report_removed,
                )
            return
        if self.encodes:
            messages = [decode_message(encode_message(message)) for message in messages]
        if facts is None:
            process.loop.call_soon(process.receive, source.member_id, messages)
        else:
            process.loop.call_soon(process.network.receive_if_admitted, facts, messages)

    def _lost(self, source: Process, to: int) -> None:
        """Report a lost message to the sender's Raft node, with some probability."""
        if self.processes.get(source.name) is source and self._rng.random() < 0.5:
            source.loop.call_soon(source.core.member.inbox.report_unreachable, to)

    # -- connections

    def connect(
        self,
        link: Link,
        serve: Callable[[Process], None],
        refused: Callable[[], None],
    ) -> None:
        """Deliver a request to the process at the end of the link, or report a refused
        connection."""
        self.world.call_later(
            self._message_delay(link), self, self._connected, link, serve, refused
        )

    def _connected(
        self, link: Link, serve: Callable[[Process], None], refused: Callable[[], None]
    ) -> None:
        if link in self.cut:
            return
        process = self.processes.get(link[1])
        if process is None:
            refused()
        else:
            process.loop.call_soon(serve, process)

    def answer(self, link: Link, owner: Any, callback: Callable[..., None], *args: Any) -> None:
        """Deliver a response; it is lost if the link is cut."""
        if link not in self.cut:
            arrives = max(self._last.get(link, 0.0), self.world.now + self._message_delay(link))
            self._last[link] = arrives
            self.world.call_at(arrives, owner, self._answered, link, callback, args)

    def _answered(self, link: Link, callback: Callable[..., None], args: tuple[Any, ...]) -> None:
        if link not in self.cut:
            callback(*args)


class SimPeer:
    """Replaces rafthttp.Peer for the sender of databases."""

    def __init__(self, number: int, urls: tuple[str, ...], process: Process) -> None:
        self.id = number
        self.urls = PeerUrls(urls)
        self.stats = process.network.stats_of(number)
        self._process = process

    def up(self) -> None:
        """Do nothing: the simulated network tracks the state of links itself."""

    def down(self, reason: str) -> None:
        self._process.log.info(f"peer is down: {reason}")


class SimNetwork:
    """Replaces rafthttp.PeerNetwork for one process."""

    def __init__(
        self,
        process: Process,
        identity: Identity,
        client: SimHttpClient,
        membership: Membership,
        inbox: RaftHandler,
        snapshots: SnapshotSender,
    ) -> None:
        self.identity = identity
        self.client = client
        self._membership = membership
        self._inbox = inbox
        self._snapshots = snapshots
        self._process = process
        self._fabric = process.fabric
        self._peers: dict[int, SimPeer] = {}
        self._stats: dict[int, PeerStats] = {}
        self._remotes: set[int] = set()
        self._is_started = False

    # -- members

    def start(self) -> None:
        self._is_started = True

    async def connected(self, count: int) -> None:
        """Wait for `count` active peers. Blocks forever unless they are up soon after the start."""
        await asyncio.sleep(0.05)
        if self.active_count() < count:
            await asyncio.Event().wait()

    def reconcile(self) -> None:
        own_id = self.identity.member_id
        wanted = {m.id: m.peer_urls for m in self._membership.known_members() if m.id != own_id}
        for number in [number for number in self._peers if number not in wanted]:
            del self._peers[number]
        for number, urls in wanted.items():
            if number in self._peers:
                self._peers[number].urls.replace(urls)
            else:
                self._peers[number] = SimPeer(number, urls, self._process)
        self._remotes -= set(wanted)

    def add_remote(self, member: int, urls: str = "") -> None:
        if member not in self._peers:
            self._remotes.add(member)

    async def ask_if_removed(self, member: Member) -> None:
        other = self._fabric.processes.get(self._fabric.names.get(member.id, ""))
        if other and other.core.state.membership.is_removed(self.identity.member_id):
            self._inbox.report_removed()

    def stats_of(self, number: int) -> PeerStats:
        return self._stats.setdefault(number, PeerStats())

    # -- incoming

    def check_sender(self, number: int) -> None:
        if self._membership.is_removed(number):
            raise PeerRequestRejected(403, "cannot process message from removed member")

    async def check_history(self, number: int, urls: str) -> None:
        """Accept every sender; tests/e2e/test_separate_histories.py tests the real check."""

    def receive_if_admitted(self, sender: Facts, messages: Sequence[Message]) -> None:
        """Receive a packet as if it were a POST with the sender's facts. It is lost if it brings
        something that must be stored first."""
        gate = self.identity.gate
        with suppress(NotAdmitted):
            gate.admit(sender)
            if gate.is_stored:
                self._process.receive(sender.member_id, messages)
        if not gate.is_stored:
            self._process.loop.create_task(gate.store())

    def receive(self, message: Message, size_bytes: int = 0) -> None:
        """Receive a message that arrived with a database, or from a damaged member. All others go
        through `Fabric.send_raft`."""
        process = self._process
        if message.snapshot is not None:
            name = f"snapshot {message.snapshot.index}:{message.snapshot.term}"
            process.world.trace(process.name, f"{name} received")
            process.invariants.database_received(process, message)
        process.receive(message.from_, [message])

    # -- outgoing

    def send(self, messages: Sequence[Message]) -> None:
        if self.identity.is_closed:
            return
        if len(messages) > 1:
            messages = without_stale_acknowledgements(messages)
        process = self._process
        packets: dict[int, list[Message]] = {}
        if process.machine.settings.has_old_reads:
            messages = [old_reads.outgoing(process.core.member.node, m) for m in messages]
        for message in messages:
            process.invariants.sent(process, message)
            if message.type is MessageType.SNAPSHOT:
                self._send_snapshot(message)
            elif message.to in self._peers or message.to in self._remotes:
                packets.setdefault(message.to, []).append(message)
        for to, packet in packets.items():
            process.trace_sent(to, packet)
            self._fabric.send_raft(process, to, packet)

    def abort_snapshots(self) -> None:
        self._snapshots.abort()

    def _send_snapshot(self, message: Message) -> None:
        peer = self._peers.get(message.to)
        if peer is None:
            self._process.loop.call_soon(self._inbox.report_snapshot, message.to, False)
        else:
            process, fabric = self._process, self._fabric
            name = fabric.names.get(message.to, "")
            process.world.trace(process.name, f"database for {name} begins")
            if fabric.on_database is not None and name:
                fabric.on_database(process.name, name)
            self._snapshots.send(peer, message)  # type: ignore[arg-type]

    # -- the links

    def active_since(self, number: int) -> float | None:
        name = self._fabric.names.get(number)
        if name is None or number not in self._peers:
            return None
        since = self._fabric.up_since(self._process.name, name)
        if since is None or not self._would_open_streams(self._fabric.processes[name]):
            return None
        return self._process.clock.monotonic() - (self._process.world.now - since)

    def _would_open_streams(self, other: Process) -> bool:
        gate, others = self.identity.gate, other.network.identity.gate
        return not gate or rule.decide(gate.own(), others.facts()).verdict is rule.Verdict.ACCEPT

    def is_stable(self, number: int) -> bool:
        since = self.active_since(number)
        return since is not None and self._process.clock.monotonic() - since >= STABLE_SECONDS

    def active_count(self) -> int:
        return sum(self.active_since(number) is not None for number in sorted(self._peers))


class SimHttpClient(HttpClient):
    """An HTTP client for peer ports. Streams use the real client; short requests bypass it and
    arrive in one piece."""

    def __init__(self, process: Process) -> None:
        super().__init__(process.loop)
        self._process = process

    async def _resolve(self, host: str) -> list[str]:
        return [host]

    async def request(
        self,
        url: str,
        method: str,
        path: str,
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
        timeout_seconds: float = 5.0,
        is_repeatable: bool = True,
        may_be_slow: bool = False,
    ) -> PeerResponse:
        process = self._process
        fabric = process.fabric
        name = fabric.urls.get(url)
        if name is None:
            raise PeerUnreachable(f"dial {url}: connection refused")
        future: asyncio.Future[PeerResponse] = process.loop.create_future()
        outbound, inbound = (process.name, name), (name, process.name)

        def settle(answer: PeerResponse | PeerUnreachable) -> None:
            if future.done():
                return
            if isinstance(answer, PeerResponse):
                future.set_result(answer)
            else:
                future.set_exception(answer)

        def refused() -> None:
            unreachable = PeerUnreachable(f"dial {url}: refused")
            fabric.answer(inbound, process.loop, settle, unreachable)

        lower = {key.lower(): value for key, value in (headers or {}).items()}
        request = HttpRequest(method, path, "", lower, body, Remote("sim"))

        def serve(other: Process) -> None:
            def reply(response: HttpResponse) -> None:
                assert isinstance(response.body, bytes)
                fields = {key.lower(): value for key, value in response.headers.items()}
                if process.machine.settings.sends_images:
                    fields.pop(ROWS_HEADER, None)
                answer = PeerResponse(response.status, fields, response.body)
                fabric.answer(inbound, process.loop, settle, answer)

            other.serve_http(request, reply)

        fabric.connect(outbound, serve, refused)
        try:
            async with asyncio.timeout(min(timeout_seconds, 7.0)):
                return await future
        except TimeoutError:
            raise PeerUnreachable(f"{method} {url}{path}: timed out") from None


def split(rng: random.Random, names: Sequence[str]) -> set[Link]:
    """Choose the links that a partition cuts: two sides, one isolated member, one direction, or a
    bridge."""
    kind = rng.random()
    if kind < 0.45:
        side = set(rng.sample(list(names), rng.randint(1, max(1, len(names) // 2))))
        return {(a, b) for a in names for b in names if (a in side) != (b in side)}
    if kind < 0.65:
        chosen = rng.choice(list(names))
        others = [name for name in names if name != chosen]
        if rng.random() < 0.5:
            return {(chosen, other) for other in others}
        return {(other, chosen) for other in others}
    if kind < 0.85:
        pairs = [(a, b) for a in names for b in names if a != b]
        return set(rng.sample(pairs, rng.randint(1, max(1, len(pairs) // 2))))
    bridge = rng.choice(list(names))
    rest = [name for name in names if name != bridge]
    side = set(rest[: len(rest) // 2])
    return {(a, b) for a in rest for b in rest if (a in side) != (b in side)}
