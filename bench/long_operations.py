"""`python -m bench.long_operations`: how long other clients wait during operations on many keys.

Reports the duration of each operation on one member, and the slowest get and put meanwhile. The
first row shows the outliers that the machine and its disk cause without any operation.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from timeit import timeit

from bench.clients import connect, fill, gets_and_puts
from bench.clusters import WrongResult, running_cluster
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess

VALUE = b"v" * 256
Times = tuple[float, float, float]
"""The seconds that an operation took, and the slowest get and put during it."""


def timed(member: ServerProcess, operation: Callable[[], object], after_seconds: float) -> Times:
    with gets_and_puts(member) as latencies:
        seconds = timeit(operation, number=1)
        time.sleep(after_seconds)  # a server may defer work until after its response
    return seconds, max(latencies["get"]), max(latencies["put"])


def measure(member: ServerProcess, keys: int, after_seconds: float) -> dict[str, Times]:
    """DeleteRange and LeaseRevoke delete `keys` keys each, and the other operations remove them."""
    with connect(member) as client:
        lease = client.grant_lease(3600).ID
        fill(client, [b"/many/range/%010d" % number for number in range(keys)], VALUE)
        fill(client, [b"/many/lease/%010d" % number for number in range(keys)], VALUE, lease)
        time.sleep(after_seconds)
        operations: dict[str, Callable[[], object]] = {
            "no operation": lambda: time.sleep(after_seconds),
            "DeleteRange": lambda: client.delete("/many/range/", prefix=True),
            "LeaseRevoke": lambda: client.revoke_lease(lease),
            "Compact": lambda: client.compact(client.revision(), physical=True),
            "Defragment": client.defragment,
        }
        times = {name: timed(member, call, after_seconds) for name, call in operations.items()}
        if client.range("/many/", prefix=True, count_only=True).count:
            raise WrongResult("Not all keys were deleted.")
    return times


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.long_operations", description=__doc__)
    parser.add_argument("--keys", type=int, default=200_000, help="that each deletion removes")
    parser.add_argument("--after-seconds", type=float, default=4.0, help="to measure afterwards")
    options = parser.parse_args(argv)
    print("| | duration | slowest get | slowest put |\n|---|---:|---:|---:|")
    for kind in (ETCD, KEYDECK):
        with (
            tempfile.TemporaryDirectory(prefix="keydeck-long-") as data,
            running_cluster(kind, Path(data, kind), 1, has_tls=False) as cluster,
        ):
            results = measure(cluster.members[0], options.keys, options.after_seconds)
        for name, times in results.items():
            shown = " | ".join(f"{seconds * 1000:.1f} ms" for seconds in times)
            print(f"| {kind}: {name} | {shown} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
