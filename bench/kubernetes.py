"""`python -m bench.kubernetes`: compares how fast kube-apiserver creates objects on Keydeck and
etcd.

The same API server, flags and objects for both, one after the other. The API server needs most of
the processor time, so the storage's own time per object says more than the rate.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from lightkube import Client
from lightkube.resources.core_v1 import ConfigMap

from bench.clients import percentile
from bench.clusters import running_cluster
from tests.support.kubernetes.apiserver import api_server
from tests.support.members.servers import ETCD, KEYDECK
from tests.support.programs.tools import kubernetes_programs

CLIENTS = 8
VALUE_BYTES = 1000
PAGE = 500


@dataclass(frozen=True, slots=True)
class Outcome:
    """The results for one storage server, Keydeck or etcd."""

    creates_per_second: float
    p50_ms: float
    p99_ms: float
    list_seconds: float
    cpu_us_per_create: float


def create_many(client: Client, worker: int, count: int) -> list[float]:
    """Create ConfigMaps and return the seconds that each took."""
    took = []
    for number in range(count):
        found = ConfigMap.from_dict(
            {
                "metadata": {"name": f"bench-{worker}-{number}", "namespace": "default"},
                "data": {"value": "x" * VALUE_BYTES},
            }
        )
        began = time.perf_counter()
        client.create(found)  # type: ignore[type-var]
        took.append(time.perf_counter() - began)
    return took


def measure(kind: str, directory: Path, count: int) -> Outcome:
    with (
        running_cluster(kind, directory, 1, has_tls=False) as storage,
        api_server(kubernetes_programs(), directory, storage.members) as plane,
    ):
        create_many(plane.client, CLIENTS, 50)  # warm up connections and caches
        per_client = count // CLIENTS
        cpu_before, began = storage.cpu_seconds(), time.perf_counter()
        with ThreadPoolExecutor(CLIENTS) as pool:
            jobs = [pool.submit(create_many, plane.client, n, per_client) for n in range(CLIENTS)]
            took = [seconds for job in jobs for seconds in job.result()]
        seconds = time.perf_counter() - began
        cpu = storage.cpu_seconds() - cpu_before
        began = time.perf_counter()
        listed = sum(1 for _ in plane.client.list(ConfigMap, namespace="default", chunk_size=PAGE))
        assert listed > count - CLIENTS
        return Outcome(
            creates_per_second=len(took) / seconds,
            p50_ms=percentile(took, 0.5) * 1000,
            p99_ms=percentile(took, 0.99) * 1000,
            list_seconds=time.perf_counter() - began,
            cpu_us_per_create=cpu / len(took) * 1e6,
        )


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.kubernetes", description=__doc__)
    parser.add_argument("--objects", type=int, default=4000)
    options = parser.parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="keydeck-kubernetes-") as data:
        theirs, ours = (measure(k, Path(data, k), options.objects) for k in (ETCD, KEYDECK))
    print(f"| {options.objects} ConfigMaps, {CLIENTS} clients | etcd | Keydeck |")
    print("|---|---:|---:|")
    for label, name, digits in (
        ("created per second ↑", "creates_per_second", 0),
        ("latency p50, ms ↓", "p50_ms", 1),
        ("latency p99, ms ↓", "p99_ms", 1),
        (f"list in pages of {PAGE}, s ↓", "list_seconds", 2),
        ("processor time of the storage per object, µs ↓", "cpu_us_per_create", 0),
    ):
        print(
            f"| {label} | {getattr(theirs, name):.{digits}f} | {getattr(ours, name):.{digits}f} |"
        )
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
