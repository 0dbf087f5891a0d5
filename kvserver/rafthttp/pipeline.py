"""Sends raft messages as separate POST requests, which etcd calls the pipeline (spec/peer.md §4.1).

Normally, messages are sent on a stream: a long-lived connection that the other member opens. The
pipeline is the fallback while there is no stream. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from kvserver.errors import KeydeckError
from kvserver.limits import PEER_PIPELINE_MESSAGES_MAX, PEER_PIPELINE_WORKERS
from kvserver.raft.codec import encode_message
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.stats import PeerStats

REMOVED_TEXT = "cannot process message from removed member"
AT_MOST_ONCE = (MessageType.PROPOSE, MessageType.READ_INDEX)
"""The messages that must never be sent again. A proposal that arrives twice is applied twice. A
ReadIndex request that arrives twice can cause stale reads at etcd before 3.7 (spec/raft.md §7)."""


class Pipeline:
    """Sends queued raft messages to one peer as POST requests. A few workers each send one message
    at a time, and reuse their connections to save handshakes."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        client: HttpClient,
        identity: Identity,
        urls: PeerUrls,
        on_up: Callable[[], None],
        on_failed: Callable[[str], None],
        on_removed: Callable[[], None],
        stats: PeerStats,
    ) -> None:
        self._loop = loop
        self._client = client
        self._identity = identity
        self._urls = urls
        self._on_up = on_up
        self._on_failed = on_failed
        self._on_removed = on_removed
        self._stats = stats
        self._queue: deque[Message] = deque()
        self._workers: set[asyncio.Task[None]] = set()

    def send(self, message: Message) -> bool:
        """Queue a raft message for sending by POST. Return False if the queue is full."""
        if len(self._queue) >= PEER_PIPELINE_MESSAGES_MAX:
            return False
        self._queue.append(message)
        if len(self._workers) < PEER_PIPELINE_WORKERS:
            worker = self._loop.create_task(self._work())
            self._workers.add(worker)
            worker.add_done_callback(self._workers.discard)
        return True

    def stop(self) -> None:
        self._queue.clear()
        for worker in self._workers:
            worker.cancel()

    async def _work(self) -> None:
        while self._queue:
            message = self._queue.popleft()
            try:
                with self._urls.attempt() as url:
                    await self._post(url, message)
            except KeydeckError as error:
                self._on_failed(f"pipeline: {error}")

    async def _post(self, url: str, message: Message) -> None:
        headers = {
            "Content-Type": "application/protobuf",
            **self._identity.request_headers(),
        }
        body = encode_message(message)
        response = await self._client.request(
            url,
            "POST",
            "/raft",
            headers,
            body,
            is_repeatable=message.type not in AT_MOST_ONCE,
        )
        if response.status == 204:
            self._stats.sent_bytes += len(body)
            self._on_up()
        elif response.status == 403 and REMOVED_TEXT in response.text:
            self._on_removed()
        else:
            raise KeydeckError(
                f"the peer rejected a raft message with HTTP {response.status} {response.text}"
            )
