"""etcd's Go client offers a member in a small container twice its memory budget, over mutual TLS.
Every call succeeds, and the member stays within its memory.

`pytest -s` prints the measurements."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.clusters import Cluster
from kvserver.testing.process import form_cluster, start_together
from tests.support.members.clusters import CALM
from tests.support.members.cost import MEMORY_BYTES, Meter, closed_connections
from tests.support.members.servers import KEYDECK, ServerProcess
from tests.support.programs.etcd_binaries import go_load

LISTS = "--keys=250 --value-bytes=20000"
BURSTS = {
    "lists": f"--kind=list --calls=110 {LISTS}",
    "lists on many connections": f"--kind=list --calls=110 --connections=110 {LISTS}",
    "lists above the budget's share": "--kind=list --calls=6 --keys=80 --value-bytes=1000000",
    "transactions that write and list": f"--kind=put-and-list --calls=110 {LISTS}",
    "gets": "--kind=get --calls=550 --keys=1 --value-bytes=1000000",
    "failed updates": "--kind=conflict --calls=550 --keys=1 --value-bytes=1000000",
    "puts on many connections": "--kind=put --calls=270 --connections=270 --value-bytes=1000000",
    "puts that fit their first window": "--kind=put --calls=4500 --value-bytes=60000",
    "compressed puts": "--kind=put --calls=1400 --value-bytes=190000 --gzip",
    "watches that catch up": f"--kind=watch --calls=110 --connections=110 {LISTS}",
    "gateway lists": f"--kind=gateway-list --calls=55 {LISTS}",
    "gateway lists with HTTP/2": f"--kind=gateway-list --calls=55 --http2 {LISTS}",
    "gateway puts": "--kind=gateway-put --calls=200 --value-bytes=1000000",
    "gateway puts with HTTP/2": "--kind=gateway-put --calls=200 --value-bytes=1000000 --http2",
}


@contextmanager
def small_cluster(directory: Path, size: int) -> Iterator[tuple[Cluster, list[Meter]]]:
    cluster = Cluster(KEYDECK, directory / "cluster")
    try:
        form_cluster([cluster.new_member(*CALM) for _ in range(size)])
        meters = [Meter(member) for member in cluster.members]
        start_together(cluster.members)
        yield cluster, meters
    finally:
        for member in cluster.members:
            member.kill()


def check_burst(cluster: Cluster, meters: list[Meter], member: ServerProcess, burst: str) -> None:
    command = [go_load(), *cluster.client_flags([member]), *burst.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")  # the client logs every retry
    assert closed_connections(member) == 0
    peak_bytes = max(meter.read().growth_bytes for meter in meters)
    print(f"\n  {burst}: {done.stdout.strip()}, {peak_bytes / 1e6:.0f} MB", end="")
    assert peak_bytes < MEMORY_BYTES


@pytest.mark.parametrize("burst", BURSTS.values(), ids=BURSTS)
def test_burst_above_the_budget_is_served_within_the_memory(tmp_path: Path, burst: str) -> None:
    with small_cluster(tmp_path, 1) as (cluster, meters):
        check_burst(cluster, meters, cluster.members[0], burst)


def test_burst_of_large_puts_through_a_follower_is_served(tmp_path: Path) -> None:
    with small_cluster(tmp_path, 3) as (cluster, meters):
        leader = cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        check_burst(cluster, meters, follower, BURSTS["puts on many connections"])
