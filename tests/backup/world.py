"""A fake cluster and its running backup, on simulated time."""

from __future__ import annotations

import asyncio
import logging

from kvserver.backup import (
    Catalog,
    Moment,
    Policy,
    Retention,
    Runner,
    init_backup,
    read_catalog,
    read_keys,
)
from kvserver.backup.progress import FAILURES
from kvserver.client.key_ranges import prefix_range
from tests.backup.fakes import FakeCluster, FakeLoop, FakeTarget
from tests.backup.helpers import newest_in, restored_ttls, restored_users

ALL = prefix_range(b"")
POLICY = Policy(index_seconds=5, snapshot_seconds=100, retention=Retention(), check_seconds=10)
SETTLE_SECONDS = 30
"""Without faults, this is enough for every retry."""


class World:
    """A cluster and its backup. Time passes only in `wait`."""

    def __init__(self, seed: int = 0) -> None:
        self.loop = FakeLoop(seed)
        self.cluster = FakeCluster(self.loop.clock)
        self.objects: dict[str, bytes] = {}
        init_backup(FakeTarget(self.objects))
        self.policy = POLICY
        self.running: list[tuple[Runner, asyncio.Task[None]]] = []

    @property
    def target(self) -> FakeTarget:
        return self.running[-1][0].target

    def start(self) -> None:
        async def supervise() -> None:
            while not runner.stopping.is_set():
                try:
                    await runner.serve()
                except FAILURES as error:
                    logging.getLogger(__name__).warning("the backup exits: %s", error)
                    await asyncio.sleep(3)

        runner = Runner(self.cluster, FakeTarget(self.objects), self.policy)
        self.running.append((runner, self.loop.create_task(supervise())))

    def stop(self) -> None:
        runner, task = self.running.pop()
        runner.stop()
        self.loop.run_until_complete(asyncio.wait_for(task, 60))

    def kill(self) -> None:
        self.target.is_down = True
        self.stop()

    def wait(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def heal(self) -> None:
        self.cluster.failing.clear()
        self.target.is_down = self.target.is_full = self.target.loses_answers = False

    def settle(self) -> None:
        """End all faults, and check that the backup gets the present with its users and TTLs."""
        self.heal()
        self.wait(SETTLE_SECONDS)
        progress = self.running[-1][0].progress
        assert progress.error == "" and progress.lag_seconds < 5
        moment = self.newest()
        assert read_keys(moment, ALL) == self.cluster.data.kvs
        assert password_at(moment) == self.cluster.data.password
        ttls, _ = restored_ttls(moment)
        assert all(ttls[kv.lease] == kv.lease for kv in self.cluster.data.kvs if kv.lease)

    def catalog(self) -> Catalog:
        return read_catalog(FakeTarget(self.objects))

    def newest(self) -> Moment:
        return newest_in(FakeTarget(self.objects))

    def close(self) -> None:
        while self.running:
            self.kill()
        self.loop.close()


def password_at(moment: Moment) -> bytes:
    return restored_users(moment)[1]["ada"].password
