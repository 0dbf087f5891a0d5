"""Restores and checks don't keep all keys in memory."""

import tracemalloc
from pathlib import Path

import pytest

from kvserver.backup import open_target, read_catalog, save_snapshot
from kvserver.backup.lineage import Comparison, compare
from kvserver.backup.restore import snapshot_file
from kvserver.backup.verification import find_problems
from kvserver.client import Client
from kvserver.storage.bbolt.digest import open_snapshot_file
from kvserver.storage.bbolt.status import image_status
from kvserver.testing import running_member

KEYS, KEY_BYTES = 400, 60_000


@pytest.mark.integration
def test_restore_and_checks_need_less_memory_than_the_keys(tmp_path: Path) -> None:
    target = open_target(str(tmp_path))
    with running_member() as member, Client(member.endpoint) as client:
        for number in range(KEYS):
            client.put(str(number).ljust(KEY_BYTES), "")
        save_snapshot(client, target)
    catalog = read_catalog(target)
    tracemalloc.start()
    try:
        assert not list(find_problems(catalog))
        with (
            snapshot_file(catalog.find(), drops_history=True) as (path, restored),
            open_snapshot_file(path) as file,
        ):
            assert restored.keys == image_status(file.image).total_keys == KEYS
            period = catalog.newest()
            with Path(path).open("rb") as copy:
                found = compare(period.snapshots[0], copy, period)
            assert found == Comparison()
        assert tracemalloc.get_traced_memory()[1] < KEYS * KEY_BYTES
    finally:
        tracemalloc.stop()
