"""`python -m bench.cold_reads`: a database that is larger than the memory, on a slow disk.

One client reads keys at random, most of which have to come from the disk, while others write and
read one key that stays in memory. Reports their latency with and without the first client, for
Keydeck and etcd. Needs root and control groups (version 1), which limit memory and disk.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from bench.clients import connect, fill, gets_and_puts, percentile, repeating
from bench.clusters import Cluster
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, running

GROUPS = Path("/sys/fs/cgroup")
VALUE = b"v" * 10_000


@contextmanager
def limited(member: ServerProcess, memory_mb: int, reads_per_second: int) -> Iterator[None]:
    """Run the member in new control groups with these limits until the block ends."""
    memory, disk = (GROUPS / kind / f"keydeck-bench-{os.getpid()}" for kind in ("memory", "blkio"))
    device = member.data_dir.parent.stat().st_dev
    with ExitStack() as stack:
        for group in (memory, disk):
            group.mkdir()
            stack.callback(group.rmdir)
        (memory / "memory.limit_in_bytes").write_text(f"{memory_mb}M")
        throttle = f"{os.major(device)}:{os.minor(device)} {reads_per_second}"
        (disk / "blkio.throttle.read_iops_device").write_text(throttle)
        join = f'echo $$ > {memory}/cgroup.procs && echo $$ > {disk}/cgroup.procs && exec "$@"'
        member.command = ["sh", "-c", join, "sh", *member.command]
        with running(member):
            yield


def evict(directory: Path) -> None:
    """Remove the files from the page cache, except for pages that a process has mapped."""
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(
    member: ServerProcess, keys: Sequence[bytes], readers: int, seconds: float
) -> dict[str, list[float]]:
    """Return the latencies of each kind of call while `readers` threads read random keys."""
    evict(member.data_dir)
    with connect(member) as client, gets_and_puts(member) as latencies, ExitStack() as stack:
        cold = [
            stack.enter_context(repeating(lambda: client.get(random.choice(keys))))
            for _ in range(readers)
        ]
        time.sleep(seconds)
    return latencies | ({"cold read": [each for part in cold for each in part]} if cold else {})


def run(kind: str, directory: Path, options: argparse.Namespace) -> None:
    """Measure one server and print a row for each kind of call."""
    keys = [b"/cold/%010d" % number for number in range(options.keys)]
    member = Cluster(kind, directory, has_tls=False).new_member()
    with limited(member, options.memory_mb, options.reads_per_second):
        with connect(member) as client:
            fill(client, keys, VALUE)
        for readers in (0, options.parallel):
            for call, took in measure(member, keys, readers, options.seconds).items():
                shown = " | ".join(f"{percentile(took, p) * 1000:.2f} ms" for p in (0.5, 0.99, 1))
                print(f"| {kind}: {call} | {readers} | {len(took)} | {shown} |", flush=True)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.cold_reads", description=__doc__)
    parser.add_argument("--memory-mb", type=int, default=900)
    parser.add_argument("--reads-per-second", type=int, default=500)
    parser.add_argument("--keys", type=int, default=150_000, help="of 10 kB each")
    parser.add_argument("--parallel", type=int, default=20, help="cold reads at the same time")
    parser.add_argument("--seconds", type=float, default=10.0, help="of each measurement")
    options = parser.parse_args(argv)
    if not all(os.access(GROUPS / kind, os.W_OK) for kind in ("memory", "blkio")):
        raise SystemExit("This benchmark needs root and control groups of version 1.")
    print("| | cold readers | calls | p50 | p99 | max |\n|---|---:|---:|---:|---:|---:|")
    for kind in (ETCD, KEYDECK):
        with tempfile.TemporaryDirectory(prefix="keydeck-cold-") as data:
            run(kind, Path(data, kind), options)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
