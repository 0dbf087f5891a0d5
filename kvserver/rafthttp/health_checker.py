"""Measures the round-trip time to each other member, and the clock drift: how far that member's
clock is ahead of the local clock (spec/cluster.md §5).

Each probe opens a new connection. Raft's streams stay open for months, so they don't show that a
firewall, a DNS record or a renewed certificate would prevent reconnecting after a restart.

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import closing

from kvserver.errors import KeydeckError
from kvserver.limits import (
    CLOCK_DRIFT_SECONDS_WARN,
    PEER_PROBE_FAILURES_WARN,
    PEER_PROBE_REPORT_SECONDS,
    PEER_PROBE_SECONDS,
)
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger, seconds_of
from kvserver.platform.clock import Clock
from kvserver.platform.json_object import JsonObject
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.http_client import HttpClient, HttpConnection, PeerUnreachable, request_head
from kvserver.rafthttp.peer import Peer


class HealthChecker:
    """Requests the current time from every peer, every few seconds. Logs a warning if a peer is
    unreachable or its clock differs from this member's clock."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        client: HttpClient,
        identity: Identity,
        peers: Callable[[], Iterable[Peer]],
        log: Logger,
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._client = client
        self._identity = identity
        self._peers = peers
        self._log = log
        self._errors: dict[int, str] = {}
        self._drifts: dict[int, float] = {}
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = self._loop.create_task(self._run())

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        report_at = self._clock.monotonic() + PEER_PROBE_REPORT_SECONDS
        while True:
            await asyncio.sleep(PEER_PROBE_SECONDS)
            await asyncio.gather(*map(self.probe, self._peers()))
            # When the diagnosis begins to warn, its advice needs the reason in the log.
            failures = [peer.stats.failed_probes for peer in self._peers()]
            if self._clock.monotonic() >= report_at or PEER_PROBE_FAILURES_WARN in failures:
                report_at = self._clock.monotonic() + PEER_PROBE_REPORT_SECONDS
                self.report()

    async def probe(self, peer: Peer) -> None:
        """Measure the round-trip time and the clock drift of `peer`. The drift or the error is
        stored for `report`."""
        self._errors.pop(peer.id, None)
        self._drifts.pop(peer.id, None)
        try:
            with peer.urls.attempt() as url, closing(await self._client.open(url)) as connection:
                # The first response also waits for the peer's check of this member's certificate,
                # which isn't part of a round trip.
                await _read_time(connection, url, self._identity.request_headers())
                peer.stats.failed_probes = 0
                if not connection.is_reusable:  # a proxy may allow only one request
                    return
                connection.reset()
                started = self._clock.monotonic()
                local_time = self._clock.wall()
                remote_time = await _read_time(connection, url, {})
                round_trip = self._clock.monotonic() - started
        except (KeydeckError, ValueError) as error:
            self._errors[peer.id] = str(error)
            peer.stats.failed_probes += 1
            return
        peer.stats.round_trip.observe(round_trip)
        self._drifts[peer.id] = remote_time - (local_time + round_trip / 2)

    def report(self) -> None:
        """Log the errors and the clock drifts of the last probes. Then forget them, so that the
        warnings about a member end after its removal."""
        for peer_id, error in self._errors.items():
            self._log.warn(
                "prober detected unhealthy status",
                remote_peer_id=format_id(peer_id),
                error=error,
            )
        for peer_id, drift in self._drifts.items():
            if abs(drift) > CLOCK_DRIFT_SECONDS_WARN:
                self._log.warn(
                    "prober found high clock drift",
                    remote_peer_id=format_id(peer_id),
                    clock_drift=drift,
                )
        self._errors.clear()
        self._drifts.clear()


async def _read_time(connection: HttpConnection, url: str, headers: dict[str, str]) -> float:
    connection.send(request_head(url, "GET", "/raft/probing", headers))
    try:
        async with asyncio.timeout(PEER_PROBE_SECONDS):
            response = await connection.response
    except TimeoutError:
        raise PeerUnreachable(f"GET {url}/raft/probing: timed out") from None
    return seconds_of(JsonObject.parse(response.body).text("Now"))
