"""`python -m bench.hostile`: how long an ordinary client waits while a hostile one is at work.

Each attack of `hostile_clients` targets a single member and the leader of three, of Keydeck and of
etcd. An ordinary client writes and reads meanwhile; the longest of its waits and the elections are
reported. Exit status 1: Keydeck's wait was more than five times etcd's, or its leader changed.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.clients import KEY, connect, fill, repeating
from bench.clusters import Cluster, running_cluster
from bench.hostile_clients import ATTACKS
from kvserver.client import CallFailed
from tests.support.members.servers import ETCD, KEYDECK
from tests.support.programs.etcd_binaries import REPOSITORY

WAIT_SECONDS_MAX = 30.0
"""Timeout of one call of the ordinary client. If it expires, the attack counts as a freeze."""
FACTOR_MAX = 5.0
WAIT_SECONDS_GOOD = 0.1
"""A wait below this limit always passes, regardless of etcd's result: all processes share two
cores."""
KEYS = 20_000
"""The number of keys that the attack with large ranges reads."""


@dataclass(frozen=True, slots=True)
class Outcome:
    wait_seconds: float
    elections: int

    def __str__(self) -> str:
        frozen = ">" if self.wait_seconds >= WAIT_SECONDS_MAX else ""
        return f"{frozen}{self.wait_seconds * 1000:.0f} ms, {self.elections}"


def report_failure(call: Callable[[], object]) -> None:
    try:
        call()
    except CallFailed as failure:
        print(f"    {failure}", file=sys.stderr)


def measure(cluster: Cluster, attack: str, seconds: float) -> Outcome:
    leader = cluster.leader()
    command = [sys.executable, "-m", "bench.hostile_clients", attack, str(leader.client_port)]
    with connect(leader, WAIT_SECONDS_MAX) as client:
        term = client.status().raftTerm
        with (
            repeating(partial(report_failure, partial(client.put, KEY, b""))) as puts,
            repeating(partial(report_failure, partial(client.get, KEY))) as gets,
        ):
            subprocess.run([*command, str(seconds)], cwd=REPOSITORY, check=True)
        leader.wait_ready()  # an election may be in progress
        return Outcome(max(puts + gets), client.status().raftTerm - term)


def run(kind: str, size: int, attacks: Sequence[str], seconds: float) -> list[Outcome]:
    """Run the attacks, one after another, on a new cluster."""
    with (
        tempfile.TemporaryDirectory(prefix="keydeck-hostile-") as data,
        running_cluster(kind, Path(data, kind), size, has_tls=False) as cluster,
    ):
        with connect(cluster.leader()) as client:
            fill(client, [b"/bench/k/%013d" % number for number in range(KEYS)], b"v" * 256)
        return [measure(cluster, attack, seconds) for attack in attacks]


def is_acceptable(ours: Outcome, theirs: Outcome) -> bool:
    allowed = max(FACTOR_MAX * theirs.wait_seconds, WAIT_SECONDS_GOOD)
    return not ours.elections and ours.wait_seconds <= allowed


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.hostile", description=__doc__)
    parser.add_argument("--only", action="append", choices=ATTACKS, help="only this attack")
    parser.add_argument("--members", type=int, action="append", choices=(1, 3))
    parser.add_argument("--seconds", type=float, default=5.0, help="of each attack")
    options = parser.parse_args(argv)
    attacks, status = options.only or list(ATTACKS), 0
    print("| attack | members | Keydeck: longest wait, elections | etcd | |")
    print("|---|---:|---:|---:|---|")
    for size in options.members or (1, 3):
        results = [run(kind, size, attacks, options.seconds) for kind in (KEYDECK, ETCD)]
        for attack, ours, theirs in zip(attacks, *results, strict=True):
            verdict = "" if is_acceptable(ours, theirs) else "**fails**"
            print(f"| {attack} | {size} | {ours} | {theirs} | {verdict} |", flush=True)
            status |= bool(verdict)
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
