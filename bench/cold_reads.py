"""`python -m bench.cold_reads`: a database that is larger than the memory, on a slow disk.

One client reads keys at random, most of which have to come from the disk, while others write and
read one key that stays in memory. Reports their latency with and without the first client, for
Keydeck and etcd. Needs root and control groups (version 1), which limit memory and disk.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import dataclass, replace
from pathlib import Path

from bench import requests
from bench.load import ConnectionGroup, percentile
from bench.targets import Target, etcd_target, keydeck_target
from kvserver.proto import rpc_pb2 as rpc
from tests.support.etcd_binaries import etcd_release, release_at

GROUPS = Path("/sys/fs/cgroup")
VALUE = b"v" * 10_000
PREFIX = b"/cold/"
HOT = b"/hot"
SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Limits:
    """The resource limits of the control group that each member runs in."""

    memory_mb: int
    reads_per_second: int

    def command(self, name: str, command: list[str], data: Path) -> list[str]:
        """Wrap `command` so that it runs in a new control group with these limits."""
        status = os.stat(data)
        device = f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}"
        groups = {kind: GROUPS / kind / f"keydeck-bench-{name}" for kind in ("memory", "blkio")}
        for group in groups.values():
            group.mkdir(exist_ok=True)
        (groups["memory"] / "memory.limit_in_bytes").write_text(f"{self.memory_mb}M")
        throttle = groups["blkio"] / "blkio.throttle.read_iops_device"
        throttle.write_text(f"{device} {self.reads_per_second}")
        joins = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups.values())
        return ["sh", "-c", joins + 'exec "$@"', "sh", *command]


def one_by_one(target: Target, path: str, bodies: list[bytes], seconds: float) -> list[float]:
    """Send calls one at a time for `seconds` and return their latencies."""
    end = time.monotonic() + seconds
    with ConnectionGroup(target.address, path, 1) as group:
        group.prepare(bodies)
        return group.run_one_by_one(lambda: time.monotonic() < end).latencies


def cold_reads(target: Target, keys: int, parallel: int) -> float:
    """Read random keys and return the number of reads per second."""
    rng = random.Random(1)
    began, count = time.monotonic(), 0
    with ConnectionGroup(target.address, requests.RANGE, 1) as group:
        while time.monotonic() < began + SECONDS:
            bodies = [
                rpc.RangeRequest(key=requests.key(rng.randrange(keys), PREFIX)).SerializeToString()
                for _ in range(10 * parallel)
            ]
            group.prepare(bodies)
            group.run(parallel)
            count += len(bodies)
    return count / (time.monotonic() - began)


def measure(target: Target) -> dict[str, list[float]]:
    """Measure and return the latencies of each kind of call."""
    put = rpc.PutRequest(key=HOT, value=b"x").SerializeToString()
    get = rpc.RangeRequest(key=HOT).SerializeToString()
    work = {"put": (requests.PUT, [put] * 50_000), "get": (requests.RANGE, [get] * 200_000)}
    found: dict[str, list[float]] = {}

    def run(name: str) -> None:
        path, bodies = work[name]
        found[name] = one_by_one(target, path, bodies, SECONDS)

    threads = [threading.Thread(target=run, args=(name,)) for name in work]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return found


def load(target: Target, keys: int) -> None:
    bodies = [
        rpc.PutRequest(key=requests.key(number, PREFIX), value=VALUE).SerializeToString()
        for number in range(keys)
    ]
    with ConnectionGroup(target.address, requests.PUT, 10) as group:
        group.prepare(bodies)
        group.run(4)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.cold_reads", description=__doc__)
    parser.add_argument("--etcd", metavar="PATH", help="the etcd binary to compare with")
    parser.add_argument("--memory-mb", type=int, default=900)
    parser.add_argument("--reads-per-second", type=int, default=500)
    parser.add_argument("--keys", type=int, default=150_000, help="of 10 kB each")
    parser.add_argument("--parallel", type=int, default=20, help="cold reads at the same time")
    parser.add_argument("--only", choices=("etcd", "keydeck"))
    options = parser.parse_args(argv)
    limits = Limits(options.memory_mb, options.reads_per_second)
    release = release_at(Path(options.etcd)) if options.etcd else etcd_release()
    place = Path(tempfile.mkdtemp(prefix="keydeck-cold-"))
    print("| | calls | p50 | p99 | max |\n|---|---:|---:|---:|---:|")
    try:
        for name, target in (
            ("etcd", etcd_target(release, place / "etcd" / "data")),
            ("keydeck", keydeck_target(place / "keydeck" / "data")),
        ):
            if options.only in (None, name):
                server = target.server
                command = limits.command(name, list(server.command), place)
                target.server = replace(server, command=command)
                run(target, options.keys, options.parallel)
    finally:
        shutil.rmtree(place, ignore_errors=True)
    return 0


def run(target: Target, keys: int, parallel: int) -> None:
    """Measure one target and print a row for each kind of call."""

    def read() -> None:
        rate = cold_reads(target, keys, parallel)
        print(f"| {target.label}: cold reads | {rate:.0f}/s | | | |", flush=True)

    target.start()
    try:
        load(target, keys)
        for is_disturbed in (False, True):
            subprocess.run(["sh", "-c", "echo 1 > /proc/sys/vm/drop_caches"], check=True)
            reader = threading.Thread(target=read)
            if is_disturbed:
                reader.start()
                time.sleep(1)
            found = measure(target)
            if is_disturbed:
                reader.join()
            for kind, latencies in found.items():
                name = f"{target.label}: {kind}" + (" beside cold reads" if is_disturbed else "")
                figures = [percentile(latencies, share) * 1000 for share in (0.5, 0.99, 1)]
                shown = " | ".join(f"{figure:.2f} ms" for figure in figures)
                print(f"| {name} | {len(latencies)} | {shown} |", flush=True)
    finally:
        target.stop()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
