"""Probes of the round-trip time and the clock drift of peers (spec/cluster.md §5,
spec/observability.md §2.5)."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from kvserver.observability.logs import Level, Logger, seconds_of, timestamp
from kvserver.rafthttp.health_checker import HealthChecker
from kvserver.rafthttp.http_client import PeerResponse, PeerUnreachable
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.stats import PeerStats
from tests.support.members.in_process import Lines

WALL = 1_700_000_000.25


class Peer:
    id = 0xAB
    urls = PeerUrls(("http://m:1",))

    def __init__(self) -> None:
        self.stats = PeerStats()


class Clock:
    def __init__(self) -> None:
        self.now = 10.0

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return WALL


class Client:
    """A fake HTTP client that returns the peer's time after 3 ms, or fails."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.ahead_seconds: float | None = 0.0
        self.handshake_seconds = 0.5

    async def request(self, url: str, method: str, path: str, **_: Any) -> PeerResponse:
        assert (url, method, path) == ("http://m:1", "GET", "/raft/probing")
        if self.ahead_seconds is None:
            raise PeerUnreachable("gone")
        self.clock.now += 0.003 + self.handshake_seconds
        self.handshake_seconds = 0.0
        body = {"OK": True, "Now": timestamp(WALL + self.ahead_seconds)}
        return PeerResponse(200, {}, json.dumps(body).encode())


@pytest.mark.parametrize(
    ("ahead_seconds", "message", "observed"),
    [
        (0.0, None, 1),
        (0.9, None, 1),
        (-1.5, "prober found high clock drift", 1),
        (None, "prober detected unhealthy status", 0),
    ],
)
async def test_peer_health_probe_results_are_counted_and_logged(
    ahead_seconds: float | None, message: str | None, observed: int
) -> None:
    clock, log, peer = Clock(), Lines(), Peer()
    client = Client(clock)
    client.ahead_seconds = ahead_seconds
    logger = Logger((log,), Level.DEBUG)
    checker = HealthChecker(
        asyncio.get_running_loop(),
        clock,  # type: ignore[arg-type]
        client,  # type: ignore[arg-type]
        lambda: [peer],
        logger,
    )
    await checker.probe(peer)
    checker.report()
    assert [line["msg"] for line in log.lines] == ([message] if message else [])
    assert all(line["remote-peer-id"] == "ab" for line in log.lines)
    assert sum(peer.stats.round_trip.counts) == observed
    assert peer.stats.round_trip.sum == pytest.approx(0.003 * observed)
    # A removed member is no longer probed, so it must not appear in the next report.
    log.lines.clear()
    checker.report()
    assert log.lines == []


def test_timestamp_in_go_format_is_parsed() -> None:
    """etcd's timestamps have nanoseconds and a UTC offset."""
    assert seconds_of("2023-11-14T23:13:20.123456789+01:00") == pytest.approx(1_700_000_000.123456)
    assert seconds_of("2023-11-14T22:13:20Z") == 1_700_000_000
