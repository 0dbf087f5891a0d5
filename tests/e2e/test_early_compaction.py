"""With --auto-compaction-retention-min, old versions don't stop a cluster's writes."""

from __future__ import annotations

import threading
import time
from pathlib import Path

import pytest

from kvserver.admin.health.doctor_checks import examine
from kvserver.client import Put
from tests.support.members.clusters import Cluster, ClusterMember, running_cluster

QUOTA_BYTES = 16 * 2**20
RETENTION_SECONDS_MIN = 5
ROUND_SECONDS = 0.06
ROUND_BYTES = 32_000
"""The shortest history then takes a fifth of the quota, and the long-lived keys up to 6 %."""
LONG_LIVED_KEYS = 8000


@pytest.mark.system("chaos")
def test_quota_is_overwritten_ten_times_without_a_failed_write(tmp_path: Path) -> None:
    flags = [
        f"--quota-backend-bytes={QUOTA_BYTES}",
        "--auto-compaction-retention=24h",
        f"--auto-compaction-retention-min={RETENTION_SECONDS_MIN}s",
    ]
    rounds = 10 * QUOTA_BYTES // ROUND_BYTES
    with (
        running_cluster("keydeck", tmp_path, 3, flags) as servers,
        servers[0].client() as client,
    ):
        cluster = Cluster([ClusterMember(server) for server in servers], tmp_path)
        for number in range(rounds):
            if number == rounds // 2:
                cluster.lead(cluster.followers()[0])
            ends_at = time.monotonic() + ROUND_SECONDS
            # About every page gets a long-lived key, so that compactions alone free little.
            puts = []
            for page in range(8):
                puts += [Put(f"busy/{page}/{key}", bytes(500)) for key in range(8)]
                puts.append(Put(f"kept/{(8 * number + page) % LONG_LIVED_KEYS}", bytes(50)))
            revision = client.txn([], puts).header.revision
            threading.Event().wait(ends_at - time.monotonic())  # limits the rate

        assert len(cluster.wait_equal(revision)) == 1
        assert client.range("kept/", prefix=True, count_only=True).count == LONG_LIVED_KEYS
        health = examine(client, 60)
        assert health.has_finding("history-shortened") and not health.alarms
