"""Probes of the round-trip time and the clock drift of peers (spec/cluster.md §5,
spec/observability.md §2.5)."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

import pytest

from kvserver.observability.logs import Level, Logger, seconds_of, timestamp
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.health_checker import HealthChecker
from kvserver.rafthttp.http_client import HttpClient
from kvserver.rafthttp.peer_urls import PeerUrls
from kvserver.rafthttp.stats import PeerStats
from kvserver.testing.ports import free_port
from tests.support.members.in_process import Lines

WALL = 1_700_000_000.25


class Peer:
    id = 0xAB

    def __init__(self, *urls: str) -> None:
        self.urls = PeerUrls(urls)
        self.stats = PeerStats()


class Clock:
    def __init__(self) -> None:
        self.now = 10.0

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return WALL


class PeerPort:
    """A peer that returns its time after 3 ms on `clock`. Connecting takes 0.5 s."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.ahead_seconds: float | None = 0.0
        """None makes the port close new connections. Open connections continue to work."""
        self.url = ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ahead_seconds = self.ahead_seconds
        self.clock.now += 0.5
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while ahead_seconds is not None:
                assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET /raft/probing ")
                self.clock.now += 0.003
                body = json.dumps({"OK": True, "Now": timestamp(WALL + ahead_seconds)}).encode()
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))


@asynccontextmanager
async def probed_port(log: Lines) -> AsyncIterator[tuple[PeerPort, HealthChecker]]:
    loop = asyncio.get_running_loop()
    port = PeerPort()
    async with await asyncio.start_server(port.serve, "127.0.0.1", 0) as server:
        port.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        logger = Logger((log,), Level.DEBUG)
        yield port, HealthChecker(loop, port.clock, HttpClient(loop), Identity(1, 2), list, logger)


async def test_probes_fail_while_only_old_connections_work() -> None:
    async with probed_port(Lines()) as (port, checker):
        peer = Peer(port.url)
        counts = []
        for ahead_seconds in (0.0, None, None, 0.0):
            port.ahead_seconds = ahead_seconds
            await checker.probe(peer)
            counts.append(peer.stats.failed_probes)
    assert counts == [0, 1, 2, 0]


async def test_failed_probe_is_followed_by_one_at_the_next_url() -> None:
    async with probed_port(Lines()) as (port, checker):
        peer = Peer(f"http://127.0.0.1:{free_port()}", port.url)
        await checker.probe(peer)
        assert peer.stats.failed_probes == 1
        await checker.probe(peer)
        assert peer.stats.failed_probes == 0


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
    log = Lines()
    async with probed_port(log) as (port, checker):
        port.ahead_seconds = ahead_seconds
        peer = Peer(port.url)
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
