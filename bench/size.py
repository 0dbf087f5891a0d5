"""Databases of gigabytes, with values as large as Kubernetes' objects.

One member is loaded, and each operation runs once with its files in the page cache, and once
without; that needs root. Another client's puts show whether the operation holds up writes. Then
three members serve a load shaped like Kubernetes'.
"""

from __future__ import annotations

import ctypes
import os
import random
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from timeit import timeit

from bench import operations
from bench.clients import connect, repeating
from bench.clusters import RUN_SECONDS_MAX, Cluster, WrongResult, running_cluster
from bench.cold_reads import evict
from bench.ratios import Rounds, in_turn, table
from kvserver.client import CallFailed, Client, ClientError, Compare, Put
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.process import form_cluster
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, wait_until
from tests.support.programs.etcd_binaries import source_tool
from tests.support.stubs.rpc_pb2_grpc import KVStub

GIGABYTES = (1, 4, 8)
VALUE_BYTES = 15_000
KEYS_MIN = 200
QUOTA = f"--quota-backend-bytes={2**34}"
LISTED_KEYS_MAX = 200_000
OBJECTS, UPDATES, WRITERS, WATCHERS, LISTS = 2000, 20_000, 8, 2, 5
PROCESS_MADVISE, MADV_PAGEOUT, ADVICE_BYTES_MAX = 440, 21, 2**30

Result = tuple[str, float, float]
"""An operation, its seconds, and those of the slowest put meanwhile (0: no member was serving)."""


def compare(rounds: int, scale: float) -> str:
    """Measure with `scale` times 1, 4 and 8 GB, and return the table."""
    if os.geteuid():
        raise WrongResult("Emptying the page cache needs root.")
    source_tool("benchmark")  # or the first load would include its installation
    times: defaultdict[str, Rounds] = defaultdict(Rounds)
    puts: defaultdict[str, Rounds] = defaultdict(Rounds)
    sizes = dict.fromkeys(max(round(n * scale * 1e9 / VALUE_BYTES), KEYS_MIN) for n in GIGABYTES)
    runs = [partial(one_member, keys=keys) for keys in sizes] + [partial(kubernetes, scale=scale)]
    for number in range(rounds):
        for run in runs:
            for kind in in_turn(number):
                with tempfile.TemporaryDirectory() as directory:
                    for name, seconds, put_seconds in run(kind, Path(directory)):
                        print(
                            f"{kind}, {name}: {seconds:.2f} s, put {put_seconds:.2f} s",
                            file=sys.stderr,
                        )
                        times[name].add(kind, seconds)
                        puts[name].add(kind, put_seconds)

    def cells(row: Rounds) -> list[str]:
        return [f"{s:.2f} s" if (s := row.median(kind)) else "" for kind in (ETCD, KEYDECK)]

    return table(
        ["", "etcd", "Keydeck", "time ratio ↓", "slowest put: etcd", "Keydeck"],
        ([name, *cells(row), row.ratio(), *cells(puts[name])] for name, row in times.items()),
    )


def one_member(kind: str, directory: Path, keys: int) -> Iterator[Result]:
    """etcd can't repair a member; its time for that is the one for a new member."""
    cluster, saved = Cluster(kind, directory / kind, has_tls=False), directory / "saved.db"
    with ExitStack() as stack:
        first = cluster.new_member(QUOTA)
        stack.callback(first.kill)
        first.start()
        client = stack.enter_context(connect(first))
        size = f"{keys * VALUE_BYTES / 1e9:.2g} GB"
        load = ["put", "--conns=10", "--clients=100", "--key-size=48", "--sequential-keys"]
        load += [f"--key-space-size={keys}", f"--total={keys}", f"--val-size={VALUE_BYTES}"]

        def timed(name: str, operation: Callable[[], object], is_cold: bool) -> Result:
            prepare(cluster, directory, is_cold)
            with connect(first) as other, repeating(partial(patient_put, other)) as latencies:
                seconds = timeit(operation, number=1)
            return name, seconds, max(latencies)

        def start() -> None:
            first.spawn()
            operations.read_last_key(first)

        yield timed(f"{size}: load", lambda: cluster.benchmark(*load), False)
        for is_cold in (False, True):
            label = f"{size}, {'cold' if is_cold else 'warm'}"
            listing = partial(client.range, b"\0", b"\0", keys_only=True, limit=LISTED_KEYS_MAX)
            for name, operation in {
                "hash": client.hash_kv,
                "RangeStream": lambda: stream_all(first, keys),
                "list without values": listing,
                "defragment": client.defragment,
                "save a snapshot": lambda: operations.save(cluster, saved),
            }.items():
                yield timed(f"{label}: {name}", operation, is_cold)

            restored = Cluster(kind, directory / "restored", has_tls=False).new_member()
            prepare(cluster, directory, is_cold)
            seconds = timeit(partial(operations.restore, kind, saved, restored), number=1)
            yield f"{label}: restore a snapshot", seconds, 0
            shutil.rmtree(directory / "restored")
            saved.unlink()

            first.terminate()
            prepare(cluster, directory, is_cold)
            yield f"{label}: restart", timeit(start, number=1), 0

            # A learner, because only then can the first member repair it alone.
            learner = cluster.new_member(QUOTA, "--initial-cluster-state=existing")
            stack.callback(learner.kill)
            form_cluster(cluster.members)
            number = client.add_member([learner.peer_url], is_learner=True).member.ID
            catching_up = partial(catch_up, learner, keys)
            yield (joined := timed(f"{label}: add a member", catching_up, is_cold))
            learner.kill()
            if kind == KEYDECK:
                (learner.data_dir / "member/snap/db").write_bytes(b"damaged" * 10_000)
                joined = timed("", catching_up, is_cold)
                learner.kill()
            yield f"{label}: repair", *joined[1:]
            client.remove_member(number)
            shutil.rmtree(cluster.members.pop().data_dir)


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


def catch_up(learner: ServerProcess, keys: int) -> None:
    def has_keys() -> bool:
        if not learner.running():
            raise WrongResult(f"The new member has ended:\n{learner.log()}")
        with learner.client() as client, suppress(ClientError):
            return client.range(b"\0", b"\0", count_only=True, serializable=True).count > keys
        return False

    learner.spawn()
    wait_until(has_keys, RUN_SECONDS_MAX, "the learner catches up", 0.2)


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


def kubernetes(kind: str, directory: Path, scale: float) -> Iterator[Result]:
    """Compare-and-swap of objects of 10 to 20 kB, with watches of the previous values. A list and a
    compaction follow each fifth of the updates."""
    updates = max(round(UPDATES * scale / WRITERS / LISTS), 2)
    total, objects = updates * WRITERS * LISTS, min(OBJECTS // WRITERS, updates)
    revisions: dict[bytes, int] = {}
    with running_cluster(kind, directory / kind, has_tls=True) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(connect(member)) for member in cluster.members]
        pool = stack.enter_context(ThreadPoolExecutor(WRITERS + WATCHERS))
        term = clients[0].status().raftTerm

        def write(writer: int) -> float:
            slowest = 0.0
            for number in range(updates):
                key = b"/registry/%d/%d" % (writer, number % objects)
                unchanged = Compare(key, "mod", "=", revisions.get(key, 0))
                put, began = Put(key, os.urandom(random.randint(10_000, 20_000))), time.monotonic()
                response = clients[writer % 3].txn(when=[unchanged], then=[put])
                slowest = max(slowest, time.monotonic() - began)
                if not response.succeeded:
                    raise WrongResult(f"{key!r} was changed by no client.")
                revisions[key] = response.header.revision
            return slowest

        watches = [c.watch("/registry/", prefix=True, prev_kv=True) for c in clients[:WATCHERS]]
        for watch in watches:
            stack.callback(watch.close)
        began, slowest, compactable = time.monotonic(), 0.0, 1
        watching = [pool.submit(lambda w=w: sum(1 for _ in islice(w, total))) for w in watches]
        for _ in range(LISTS):
            writes = pool.map(write, range(WRITERS))
            stream_all(cluster.members[2], len(revisions))
            clients[0].compact(compactable)
            compactable, slowest = clients[0].revision() + 1, max(slowest, *writes)
        if any(job.result() != total for job in watching):
            raise WrongResult("A watch has ended early.")
        yield f"three members: {total:,} updates", time.monotonic() - began, slowest
        if clients[0].status().raftTerm != term:
            raise WrongResult(f"The {kind} cluster has had an election.")
