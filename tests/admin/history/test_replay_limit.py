"""How much etcd has to read while the recent revisions are found and replayed."""

from __future__ import annotations

from time import monotonic

import pytest

from kvserver.admin.history.replay_limit import (
    EVENT_BYTES,
    RECENT_BYTES_MAX,
    SMALL_DATABASE_BYTES,
    ReplayLimit,
)
from kvserver.client import Put
from kvserver.client.watch_stream import WatchStream
from kvserver.tools.kvctl.history.past_changes import PastChanges
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ETCD, wait_until

pytestmark = pytest.mark.system("console")


@pytest.fixture
def starts(monkeypatch) -> list[int]:
    """The start revisions of the watches that the test has opened."""

    def create(stream, request):
        revisions.append(request.start_revision)
        original(stream, request)

    revisions = []
    original = WatchStream.create
    monkeypatch.setattr(WatchStream, "create", create)
    return revisions


@pytest.mark.parametrize(
    ("keys", "value_bytes", "revisions", "heartbeats"),
    [(100, 500, 600, 0), (100, 500, 600, 130), (1, 1_000_000, 60, 3)],
)
def test_large_revisions_are_measured_once_and_only_up_to_the_limit(
    tmp_path, starts, keys, value_bytes, revisions, heartbeats, monkeypatch
) -> None:
    monkeypatch.setattr("kvserver.admin.history.replay_limit.SIZES_KEPT_SECONDS", 3600)

    def bytes_from(start: int) -> int:
        return (last_large - start + 1) * keys * (value_bytes + EVENT_BYTES)

    with running_cluster(ETCD, tmp_path) as [server], server.client() as connected:
        client = connected.with_options(timeout_seconds=60)
        puts = [Put(f"/state/{number}", bytes(value_bytes)) for number in range(keys)]
        for _ in range(revisions):
            last_large = client.txn(then=puts).header.revision
        for _ in range(heartbeats):
            client.put("/heartbeat", "")
        wait_until(lambda: client.status().dbSizeInUse > SMALL_DATABASE_BYTES, 60, "a commit")
        limit = ReplayLimit()
        start = limit.recent_start(client, client.revision(), 0)
        assert 0.9 < bytes_from(start) / RECENT_BYTES_MAX <= 1
        assert bytes_from(min(starts)) < 1.1 * RECENT_BYTES_MAX
        starts.clear()
        newest = client.put("/heartbeat", "").header.revision
        assert limit.recent_start(client, newest, 0) == start
        assert starts == [newest]


def test_large_values_behind_small_ones_are_read_only_if_needed_and_only_in_part(
    tmp_path, starts, monkeypatch
) -> None:
    with running_cluster(ETCD, tmp_path) as [server], server.client() as connected:
        client = connected.with_options(timeout_seconds=60)
        client.put("/heartbeat", "")
        client.put("/quiet", "old")
        for _ in range(60):
            last_large = client.put("/blob", bytes(1_000_000)).header.revision
        for _ in range(125):
            client.put("/heartbeat", "")
        client.put("/quiet", "new")
        wait_until(lambda: client.status().dbSizeInUse > 60_000_000, 60, "a commit")
        assert len(PastChanges(client, b"/quiet", b"", 0).read()) == 2
        assert last_large - min(starts) < 32
        starts.clear()
        assert len(PastChanges(client, b"/quiet", b"", 0).read(limit=2)) == 2
        monkeypatch.setattr("kvserver.admin.history.replay_limit.RECENT_REVISIONS", 100)
        assert len(PastChanges(client, b"/quiet", b"", 0).read()) == 2
        assert not starts


def test_sizes_are_measured_again_after_a_while(tmp_path, starts, monkeypatch) -> None:
    """A restored cluster uses the same revision numbers for other changes."""
    with running_cluster(ETCD, tmp_path) as [server], server.client() as client:
        for _ in range(3):
            newest = client.put("/blob", bytes(1_000_000)).header.revision
        wait_until(lambda: client.status().dbSizeInUse > SMALL_DATABASE_BYTES, 60, "a commit")
        limit = ReplayLimit()
        limit.recent_start(client, newest, 0)
        starts.clear()
        monkeypatch.setattr(
            "kvserver.admin.history.replay_limit.monotonic", lambda: monotonic() + 61
        )
        limit.recent_start(client, newest, 0)
        assert starts
