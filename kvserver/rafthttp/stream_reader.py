"""Keeps one stream open to another member, and reads its messages (spec/peer.md §3).

A stream is a GET request whose response never ends: the peer keeps writing raft messages into the
body. A `msgapp` stream carries appends, and a `message` stream all other messages.

The reader stops only if the peer responds that the local member was removed from the cluster. After
any other error, it retries with the next URL. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import closing

from kvserver.errors import KeydeckError
from kvserver.limits import PEER_REDIAL_SECONDS
from kvserver.membership.ids import format_id
from kvserver.raft.errors import MalformedMessage
from kvserver.raft.types import Message
from kvserver.rafthttp.admission.facts import facts_of
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.frames import AppendReader, MessageReader
from kvserver.rafthttp.http_client import (
    HttpClient,
    HttpConnection,
    PeerUnreachable,
    request_head,
)
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.stats import PeerStats
from kvserver.version import minor_version


class MemberRemoved(KeydeckError):
    """A peer has responded that the local member was removed from the cluster."""


class StreamRejected(KeydeckError):
    """The other member has responded without opening a stream."""


class NewDirectories(KeydeckError):
    """The peer has sent directory IDs that must be stored before its messages are used."""


class PeerStreamReader:
    """Reads one `message` or `msgapp` stream, and reconnects when it ends."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        client: HttpClient,
        identity: Identity,
        peer_id: int,
        kind: str,
        urls: PeerUrls,
        read_seconds_max: float,
        receive: Callable[[list[Message]], None],
        on_up: Callable[[], None],
        on_down: Callable[[str], None],
        on_removed: Callable[[], None],
        stats: PeerStats,
    ) -> None:
        self._client = client
        self._identity = identity
        self._peer_id = peer_id
        self._kind = kind
        self._urls = urls
        self._read_seconds_max = read_seconds_max
        self._receive = receive
        self._on_up = on_up
        self._on_down = on_down
        self._on_removed = on_removed
        self._stats = stats
        self._task = loop.create_task(self._run())

    def stop(self) -> None:
        self._task.cancel()

    async def _run(self) -> None:
        while True:
            try:
                if not self._identity.is_closed:  # etcd would accept the stream
                    with self._urls.attempt() as url:
                        await self._read_stream(url)
            except MemberRemoved:
                self._on_removed()
                return
            except NewDirectories:
                await self._identity.store()
                continue
            except KeydeckError as error:
                if isinstance(error, MalformedMessage):
                    self._stats.received_failures += 1
                self._on_down(f"{self._kind} stream: {error}")
            await asyncio.sleep(PEER_REDIAL_SECONDS)

    async def _read_stream(self, url: str) -> None:
        """Open a stream from the peer, and read its raft messages until it ends."""
        with closing(await self._client.open(url, self._on_headers)) as connection:
            path = f"/raft/stream/{self._kind}/{format_id(self._identity.member_id)}"
            headers = self._identity.request_headers(to=self._peer_id)
            connection.send(request_head(url, "GET", path, headers))
            await self._wait_for_end(connection)
            response = await connection.response
            # Trust status 410 only if it comes with this cluster's ID, because a proxy or an
            # unrelated server may respond at the address of a dead peer.
            cluster_id = response.headers.get("x-etcd-cluster-id")
            if response.status == 410 and cluster_id == format_id(self._identity.cluster_id):
                raise MemberRemoved("the member has been permanently removed from the cluster")
            if response.status != 200:
                raise StreamRejected(
                    f"the peer rejected the stream with HTTP {response.status} {response.text}"
                )

    async def _wait_for_end(self, connection: HttpConnection) -> None:
        """Wait until the stream ends. Raises `PeerUnreachable` after the read timeout."""
        while True:
            before = connection.received_bytes
            done, _ = await asyncio.wait((connection.response,), timeout=self._read_seconds_max)
            if done:
                return
            if connection.received_bytes == before:
                raise PeerUnreachable("read timeout")

    def _on_headers(
        self, status: int, headers: Mapping[str, str]
    ) -> Callable[[bytes], None] | None:
        if facts_of(headers).member_id not in (0, self._peer_id):
            raise StreamRejected("another member responds at the peer's URL")
        if not self._identity.admit(headers):
            raise NewDirectories("the stream is opened again")
        if status != 200:
            return None
        if minor_version(headers.get("x-server-version", "")) is None:
            raise StreamRejected(
                "the response has no valid X-Server-Version header; "
                "check that the peer URL belongs to a Keydeck or etcd member"
            )
        self._on_up()
        reader: AppendReader | MessageReader
        if self._kind == "msgapp":
            reader = AppendReader(self._peer_id, self._identity.member_id)
        else:
            reader = MessageReader()
        receive = self._receive
        stats = self._stats

        def on_body(data: bytes) -> None:
            stats.received_bytes += len(data)
            messages = reader.feed(data)
            if messages:
                receive(messages)

        return on_body
