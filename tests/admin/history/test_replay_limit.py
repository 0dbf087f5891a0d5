"""How much etcd has to read while the recent revisions are found and replayed."""

from __future__ import annotations

import pytest

from kvserver.admin.history.replay_limit import (
    EVENT_BYTES,
    RECENT_BYTES_MAX,
    SMALL_DATABASE_BYTES,
    ReplayLimit,
)
from kvserver.client import Put
from kvserver.client.watch_stream import WatchStream
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ETCD, wait_until

pytestmark = pytest.mark.system("console")


@pytest.mark.parametrize(
    ("keys", "value_bytes", "revisions", "heartbeats"),
    [(100, 500, 600, 0), (100, 500, 600, 130), (1, 1_000_000, 60, 3)],
)
def test_large_revisions_are_measured_once_and_only_up_to_the_limit(
    tmp_path, monkeypatch, keys, value_bytes, revisions, heartbeats
) -> None:
    def create(stream, request):
        starts.append(request.start_revision)
        original(stream, request)

    def bytes_from(start: int) -> int:
        return (last_large - start + 1) * keys * (value_bytes + EVENT_BYTES)

    starts = []
    original = WatchStream.create
    monkeypatch.setattr(WatchStream, "create", create)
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
