"""The choice among a member's peer URLs."""

from __future__ import annotations

import asyncio

from kvserver.observability.logs import Logger
from kvserver.platform.clock import SystemClock
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.frames import EntryCache
from kvserver.rafthttp.http_client import PeerUnreachable
from kvserver.rafthttp.peer import Peer, PeerContext
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.stats import PeerStats


class SilentRaft:
    receive = report_removed = None


class FailingClient:
    """Fails the dials of both streams at the same time."""

    def __init__(self) -> None:
        self.dialled: asyncio.Queue[str] = asyncio.Queue()
        self._both = asyncio.Barrier(2)

    async def open(self, url: str, on_head: object) -> None:
        self.dialled.put_nowait(url)
        await self._both.wait()
        raise PeerUnreachable("timed out")


async def test_streams_that_fail_together_try_the_next_url() -> None:
    client, first, second = FailingClient(), "http://a:1", "http://b:1"
    shared = (Identity(1, 2), client, SilentRaft(), Logger(()), EntryCache(), asyncio.Event())
    context = PeerContext(asyncio.get_running_loop(), SystemClock(), *shared, 5.0, 3)
    peer = Peer(context, 3, PeerUrls((first, second)), PeerStats())
    dialled = [await client.dialled.get() for _ in range(6)]
    peer.stop()
    assert dialled == [first, first, second, second, first, first]
