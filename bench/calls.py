"""The time of each kind of call, which `calls_load.go` sends to three members without TLS."""

from __future__ import annotations

import subprocess
import tempfile
from collections import defaultdict
from pathlib import Path

from bench.clusters import RUN_SECONDS_MAX, Cluster, WrongResult, running_cluster
from bench.ratios import Rounds, in_turn, table
from tests.support.members.servers import ETCD, KEYDECK
from tests.support.programs.etcd_binaries import calls_load


def compare(rounds: int, scale: float) -> str:
    """Measure `scale` times the usual numbers of calls, and return the table."""
    rows: defaultdict[str, Rounds] = defaultdict(Rounds)
    for number in range(rounds):
        for kind in in_turn(number):
            with (
                tempfile.TemporaryDirectory() as directory,
                running_cluster(kind, Path(directory, kind), has_tls=False) as cluster,
            ):
                for name, seconds in measure(cluster, f"--scale={scale}").items():
                    rows[name].add(kind, seconds)
    return table(
        ["call", "etcd", "Keydeck", "time ratio ↓"],
        ([name, *milliseconds(row), row.ratio()] for name, row in rows.items()),
    )


def milliseconds(row: Rounds) -> list[str]:
    return [f"{row.in_median_round(kind) * 1e3:.2f} ms" for kind in (ETCD, KEYDECK)]


def measure(cluster: Cluster, *flags: str) -> dict[str, float]:
    """Return the mean seconds of each kind of call. Raises `WrongResult` if a call fails."""
    ended = subprocess.run(
        [calls_load(), *cluster.client_flags(), *flags],
        capture_output=True,
        text=True,
        timeout=RUN_SECONDS_MAX,
    )
    if ended.returncode:
        raise WrongResult(f"A call failed with {cluster.kind}:\n{ended.stderr[-2000:]}")
    lines = (line.split("\t") for line in ended.stdout.splitlines())
    return {name: float(seconds) for name, seconds in lines}
