"""`python -m bench.python_clients`: the processor time of Python clients for one call to etcd.

Compares `Client` with python-etcd3, and `AsyncClient` with aetcd. Each client has a separate
process, because python-etcd3 needs protobuf's implementation in Python. They take turns, and each
figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

CALLS = 200
CASES = {
    ("Client", "etcd3"): ("put 1", "get 1"),
    ("AsyncClient", "aetcd"): ("put 1", "get 1", "put 50", "get 50"),
}
"""For each pair of clients, the methods and the numbers of tasks."""


async def serve(kind: str, port: int) -> None:
    """For each case on the standard input, print the microseconds of one call."""
    client: Any
    if kind in ("etcd3", "aetcd"):
        module = __import__(kind)
        client = (module.client if kind == "etcd3" else module.Client)("127.0.0.1", port)
    else:
        import kvserver.client

        client = getattr(kvserver.client, kind)(f"127.0.0.1:{port}")

    async def repeat(method: Any, arguments: tuple[bytes, ...], times: int) -> None:
        for _ in range(times):
            if asyncio.iscoroutine(result := method(*arguments)):
                await result

    for line in sys.stdin:
        name, tasks = line.split()[0], int(line.split()[1])
        call = getattr(client, name), (b"key", b"value") if name == "put" else (b"key",)
        await repeat(*call, 10)
        began = time.process_time()
        await asyncio.gather(*(repeat(*call, CALLS // tasks) for _ in range(tasks)))
        print((time.process_time() - began) / CALLS * 1e6, flush=True)


def start(kind: str, port: int) -> subprocess.Popen[str]:
    extra = {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"} if kind == "etcd3" else {}
    command = [sys.executable, "-P", __file__, "--serve", kind, str(port)]
    return subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | extra
    )


def measure(process: subprocess.Popen[str], case: str) -> float:
    assert process.stdin and process.stdout
    print(case, file=process.stdin, flush=True)
    return float(process.stdout.readline())


def compare(port: int, rounds: int) -> None:
    for kinds, cases in CASES.items():
        with ExitStack() as stack:
            processes = [stack.enter_context(start(kind, port)) for kind in kinds]
            for case in cases:
                times = [[measure(process, case) for process in processes] for _ in range(rounds)]
                ours, theirs = map(median, zip(*times, strict=True))
                ratio = median(a / b for a, b in times)
                print(f"{' / '.join(kinds)}, {case}: {ours:.0f} / {theirs:.0f} µs, {ratio:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.python_clients", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        return asyncio.run(serve(options.serve[0], int(options.serve[1])))
    from tests.support.members.clusters import (
        running_cluster,  # the other clients' processes don't need it
    )
    from tests.support.members.servers import ETCD

    with (
        tempfile.TemporaryDirectory() as directory,
        running_cluster(ETCD, Path(directory), flags=["--unsafe-no-fsync"]) as [member],
    ):
        compare(member.client_port, options.rounds)


if __name__ == "__main__":
    main()
