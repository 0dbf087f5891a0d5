"""Writes to a cluster whose database is full."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.client import CallFailed, Client, OutcomeUnknown
from tests.support.members.servers import keydeck_server, running

pytestmark = pytest.mark.integration


def test_write_beyond_the_quota_has_an_unknown_outcome_and_a_lock_gives_up(tmp_path: Path) -> None:
    """A member applies a write that finds the database full, and still returns the error."""
    server = keydeck_server(tmp_path, flags=["--quota-backend-bytes=100000"])
    with running(server), Client(server.endpoint, timeout_seconds=60) as etcd:
        with pytest.raises(OutcomeUnknown, match="space exceeded"):
            etcd.put("key", bytes(200_000))
        while not etcd.list_alarms().alarms:
            continue
        with pytest.raises(CallFailed, match="space exceeded"):
            etcd.lock("lock").acquire()
