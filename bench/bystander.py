"""How long a put and its watch event take while ten lists of 5 MB repeat on their connection."""

from __future__ import annotations

import re
import subprocess
import tempfile
from pathlib import Path

from bench.clusters import RUN_SECONDS_MAX, Cluster, WrongResult, running_cluster
from bench.ratios import Rounds, in_turn, table
from tests.support.members.servers import ETCD, KEYDECK
from tests.support.programs.etcd_binaries import go_load

LOAD = ("--kind=list", "--calls=10", "--keys=250", "--value-bytes=20000", "--bystander")
REPEATS = 30
ROWS = ("slowest put", "slowest watch event", "all lists")


def compare(rounds: int, scale: float) -> str:
    """Measure one member with `scale` times 300 lists, and return the table."""
    repeats = max(round(REPEATS * scale), 1)
    results = {name: Rounds() for name in ROWS}
    for number in range(rounds):
        for kind in in_turn(number):
            with (
                tempfile.TemporaryDirectory() as directory,
                running_cluster(kind, Path(directory, kind), 1) as cluster,
            ):
                for name, seconds in measure(cluster, repeats).items():
                    results[name].add(kind, seconds)
    rows = []
    for name, result in results.items():
        cells = [f"{result.in_median_round(kind) * 1000:,.0f} ms" for kind in (ETCD, KEYDECK)]
        rows.append([name, *cells, result.ratio()])
    return table(["", "etcd", "Keydeck", "time ratio ↓"], rows)


def measure(cluster: Cluster, repeats: int) -> dict[str, float]:
    """Return the seconds for each of `ROWS`. Raises `WrongResult` if a call fails."""
    command = [str(go_load()), *cluster.client_flags(), *LOAD, f"--repeats={repeats}"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=RUN_SECONDS_MAX)
    found = re.match(r"put (\S+) s, event (\S+) s, all calls (\S+) s", ended.stdout)
    if found is None:
        raise WrongResult(f"The load failed with {cluster.kind}:\n{ended.stderr[-1000:]}")
    return dict(zip(ROWS, map(float, found.groups()), strict=True))
