"""Large databases: gigabytes of values as large as Kubernetes' objects, or millions of small ones.

One member is loaded, and each operation runs once. Another client's puts show whether the
operation holds up writes.
"""

from __future__ import annotations

import ctypes
import os
import re
import shutil
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from timeit import timeit
from typing import NamedTuple

from bench import operations
from bench.clients import connect, repeating
from bench.clusters import RUN_SECONDS_MAX, Cluster, WrongResult
from bench.cold_reads import evict
from bench.ratios import Rounds, in_turn, table
from kvserver.client import CallFailed, Client, ClientError
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.process import form_cluster
from tests.support.grpc_stubs import KVStub
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, wait_until
from tests.support.programs.etcd_binaries import source_tool


class Data(NamedTuple):
    keys: int
    value_bytes: int
    puts_per_txn: int
    """The size of the transactions that load the keys."""


LARGE_VALUES = Data(530_000, 15_000, 1)
SMALL_VALUES = Data(5_000_000, 200, 100)
TXNS_MIN = 200
QUOTA = f"--quota-backend-bytes={2**34}"
LISTED_KEYS_MAX = 200_000
PROCESS_MADVISE, MADV_PAGEOUT, ADVICE_BYTES_MAX = 440, 21, 2**30

Result = tuple[str, float, float]
"""An operation, its seconds, and those of the slowest put meanwhile (0: no member was serving)."""


def compare(rounds: int, scale: float, data: Data, *, is_cold: bool = False) -> str:
    """Measure with `scale` times the keys of `data`, and return the table. With `is_cold`, the
    files are removed from the page cache before each operation."""
    if is_cold and os.geteuid():
        raise WrongResult("Emptying the page cache needs root.")
    source_tool("benchmark")  # or the first load would include its installation
    txns = max(round(data.keys * scale / data.puts_per_txn), TXNS_MIN)
    data = data._replace(keys=txns * data.puts_per_txn)
    times: defaultdict[str, Rounds] = defaultdict(Rounds)
    puts: defaultdict[str, Rounds] = defaultdict(Rounds)
    memory = Rounds()
    for number in range(rounds):
        for kind in in_turn(number):
            with tempfile.TemporaryDirectory() as directory:
                for name, seconds, put in one_member(kind, Path(directory), data, is_cold, memory):
                    print(f"{kind}, {name}: {seconds:.2f} s, put {put:.2f} s", file=sys.stderr)
                    times[name].add(kind, seconds)
                    puts[name].add(kind, put)

    def cells(value_of: Callable[[str], float], unit: str = "s") -> list[str]:
        values = [value_of(kind) for kind in (ETCD, KEYDECK)]
        return [f"{value:.2f} {unit}" if value else "" for value in values]

    rows = [
        [name, *cells(row.in_median_round), row.ratio(), *cells(puts[name].median)]
        for name, row in times.items()
    ]
    memory_cells = cells(memory.in_median_round, "GB")
    rows.append(["memory after the restart", *memory_cells, memory.ratio(), "", ""])
    title = f"{data.keys:,} values of {data.value_bytes:,} bytes"
    return table([title, "etcd", "Keydeck", "ratio ↓", "slowest put: etcd", "Keydeck"], rows)


def one_member(
    kind: str, directory: Path, data: Data, is_cold: bool, memory: Rounds
) -> Iterator[Result]:
    """Run all operations, and add the member's memory in gigabytes to `memory`."""
    cluster = Cluster(kind, directory / kind, has_tls=False)
    saved = directory / "saved.db"
    with ExitStack() as stack:
        first = cluster.new_member(QUOTA)
        stack.callback(first.kill)
        first.start()
        client = stack.enter_context(connect(first))
        load = ["txn-put", "--conns=4", "--clients=32", f"--txn-ops={data.puts_per_txn}"]
        load += [f"--total={data.keys // data.puts_per_txn}", f"--key-space-size={data.keys}"]
        load += ["--key-size=48", f"--val-size={data.value_bytes}"]

        def timed(name: str, operation: Callable[[], object]) -> Result:
            prepare(cluster, directory, is_cold)
            with connect(first) as other, repeating(partial(patient_put, other)) as latencies:
                seconds = timeit(operation, number=1)
            return name, seconds, max(latencies)

        def start() -> None:
            first.spawn()
            operations.read_last_key(first)

        yield timed("load", partial(cluster.benchmark, *load))
        yield timed("hash", client.hash_kv)
        yield timed("RangeStream", partial(stream_all, first, data.keys))
        listing = partial(client.range, b"\0", b"\0", keys_only=True, limit=LISTED_KEYS_MAX)
        yield timed("list without values", listing)
        yield timed("defragment", client.defragment)
        yield timed("save a snapshot", partial(operations.save, cluster, saved))

        first.terminate()
        restore = partial(operations.restore_one_of_three, kind, saved, directory / "restored")
        prepare(cluster, directory, is_cold)
        seconds = timeit(restore, number=1)
        yield "restore a snapshot", seconds, 0
        shutil.rmtree(directory / "restored")
        saved.unlink()

        prepare(cluster, directory, is_cold)
        yield "restart", timeit(start, number=1), 0
        memory.add(kind, anonymous_bytes(first.pid) / 1e9)

        learner = cluster.new_member(QUOTA, "--initial-cluster-state=existing")
        stack.callback(learner.kill)
        form_cluster(cluster.members)
        with connect(first) as restarted:
            restarted.add_member([learner.peer_url], is_learner=True)
        yield timed("add a member", partial(catch_up, learner))
        with connect(learner) as joined:
            found = joined.range(b"\0", b"\0", count_only=True, serializable=True).count
        operations.expect_keys(found, data.keys + 1, f"the new member of {kind}")


def anonymous_bytes(pid: int) -> int:
    """Return the resident memory of a process, without mapped files."""
    (kibibytes,) = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kibibytes) * 1024


def patient_put(client: Client) -> None:
    """Put until it succeeds: a member that is blocked gives up after seven seconds."""
    while True:
        try:
            client.put(operations.LAST_KEY, b"x")
        except CallFailed as error:
            if "timed out" not in error.message:
                raise
        else:
            return


def catch_up(learner: ServerProcess) -> None:
    """Start a learner, and wait until it serves reads, which it does once it has caught up."""

    def is_serving() -> bool:
        if not learner.running():
            raise WrongResult(f"The new member has ended:\n{learner.log()}")
        with learner.client() as client, suppress(ClientError):
            return bool(client.range(operations.LAST_KEY, serializable=True).kvs)
        return False

    learner.spawn()
    wait_until(is_serving, RUN_SECONDS_MAX, "the learner catches up", 0.2)


def stream_all(member: ServerProcess, keys: int) -> None:
    with closing(member.channel([("grpc.max_receive_message_length", -1)])) as channel:
        chunks = KVStub(channel).RangeStream(rpc.RangeRequest(key=b"\0", range_end=b"\0"))
        if (found := sum(len(chunk.range_response.kvs) for chunk in chunks)) < keys:
            raise WrongResult(f"RangeStream has returned {found} keys instead of {keys}.")


def prepare(cluster: Cluster, directory: Path, is_cold: bool) -> None:
    """Write all dirty pages; then remove the files from the page cache, or read them."""
    os.sync()
    if is_cold:
        for member in filter(ServerProcess.running, cluster.members):
            unmap_database(member.pid)
        return evict(directory)
    for path in directory.rglob("*db"):
        with path.open("rb", buffering=0) as file:
            while file.read(1 << 20):
                pass


def unmap_database(pid: int) -> None:
    """Page out the database that a process has mapped, because the page cache would keep that."""
    libc, process = ctypes.CDLL(None, use_errno=True), os.pidfd_open(pid)
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        if line.endswith("/snap/db"):
            start, end = (int(text, 16) for text in line.split()[0].split("-"))
            for at in range(start, end, ADVICE_BYTES_MAX):
                span = (ctypes.c_size_t * 2)(at, min(end - at, ADVICE_BYTES_MAX))
                if libc.syscall(PROCESS_MADVISE, process, span, 1, MADV_PAGEOUT, 0) < 0:
                    raise OSError(ctypes.get_errno(), "process_madvise has failed")
    os.close(process)
