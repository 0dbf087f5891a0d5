"""`kvctl check`: load tests that write test keys to a cluster, and delete them afterwards.

- `check perf` writes at a fixed rate for a minute, and checks throughput and latency.
- `check datascale` writes a fixed number of keys, and prints how much the server's memory grew.

See spec/tools.md §2.6.
"""

from __future__ import annotations

import math
import os
import random
import statistics
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import click
import grpc

from kvserver.admin.leadership import leader_to_replace
from kvserver.client import CallFailed
from kvserver.client.errors import is_token_expired
from kvserver.client.key_ranges import prefix_end
from kvserver.client.waiting import monotonic
from kvserver.platform.private_files import unwinding_on_signals
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import (
    EXIT_BAD_FORMAT,
    EXIT_BAD_INPUT,
    EXIT_FAILED,
    CommandFailed,
    Switch,
)
from kvserver.tools.cli.progress import progress_bar
from kvserver.tools.kvctl.cluster.defrag import move_leadership
from kvserver.tools.kvctl.connection import Connection, CtlGroup, CtlSettings, failure_text

PERF_SECONDS = 60
PERF_KEY_BYTES = 256
PERF_VALUE_BYTES = 1024
SCALE_KEY_BYTES = SCALE_VALUE_BYTES = 512
PUT_SECONDS_MAX = 60.0
CLEAN_UP_SECONDS_MAX = 30.0
SLOWEST_SECONDS_MAX = 0.5
DEVIATION_SECONDS_MAX = 0.1
THROUGHPUT_SHARE_MIN = 0.9
"""`check perf` fails unless the cluster exceeds this fraction of the requested write rate."""
MEMORY_METRIC = "process_resident_memory_bytes"


@dataclass(frozen=True, slots=True)
class Load:
    """The workload size for `kvctl check perf` or `check datascale`."""

    puts_per_second: int
    keys: int
    clients: int


LOADS = {
    "s": Load(150, 10_000, 50),
    "m": Load(1_000, 100_000, 200),
    "l": Load(8_000, 1_000_000, 500),
    "xl": Load(15_000, 3_000_000, 1_000),
}
LOAD_NAMES = {"small": "s", "medium": "m", "large": "l", "xLarge": "xl"}


check = CtlGroup("check", help="Measure a cluster's performance by writing to it.")


@dataclass(slots=True)
class Results:
    """The latencies and errors of the puts that `kvctl check` has sent."""

    latencies_seconds: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    elapsed_seconds: float = 0.0

    @property
    def per_second(self) -> float:
        return len(self.latencies_seconds) / max(self.elapsed_seconds, 0.001)


def write_keys(
    connection: Connection, requests: Iterable[rpc_pb2.PutRequest], clients: int
) -> Results:
    """Send puts, at most `clients` at a time, and wait for all responses."""
    client = connection.client
    endpoints = client.config.endpoints
    puts = [client.transport.stubs(endpoint).kv.Put for endpoint in endpoints]
    results = Results()
    free_clients = threading.Semaphore(clients)
    start = monotonic()

    def send(put: Any, request: rpc_pb2.PutRequest) -> None:
        sent_at = monotonic()

        def on_done(call: Any) -> None:
            error = call.exception()
            if _is_token_rejected(error):  # retry with `write`, which signs in again
                retry = retries.submit(client.write, lambda stubs: stubs.kv.Put, request)
                retry.add_done_callback(on_done)
                return
            if error is None:
                results.latencies_seconds.append(monotonic() - sent_at)
            else:
                results.errors[_error_text(error)] += 1
            free_clients.release()

        metadata = client.transport.metadata()
        put.future(request, timeout=PUT_SECONDS_MAX, metadata=metadata).add_done_callback(on_done)

    def send_all() -> None:
        for number, request in enumerate(requests):
            if is_interrupted.is_set():
                break
            free_clients.acquire()
            send(puts[number % len(puts)], request)
        for _ in range(clients):
            free_clients.acquire()

    # Send from a separate thread, which waits for all responses even after a signal. Otherwise a
    # put could arrive after the clean-up, and its key would never be deleted.
    is_interrupted = threading.Event()
    with ThreadPoolExecutor() as retries, ThreadPoolExecutor(1) as sender, unwinding_on_signals():
        try:
            sender.submit(send_all).result()
        finally:
            is_interrupted.set()
    results.elapsed_seconds = monotonic() - start
    return results


def _error_text(error: BaseException) -> str:
    if isinstance(error, grpc.RpcError):
        error = CallFailed.from_rpc(error, "", is_write=True)
    return error.reason if isinstance(error, CallFailed) else str(error)


def _is_token_rejected(error: Exception | None) -> bool:
    if not isinstance(error, grpc.RpcError):
        return False
    return is_token_expired(CallFailed.from_rpc(error, "", is_write=True))


def random_puts(prefix: bytes, key_bytes: int, value_bytes: int) -> Iterator[rpc_pb2.PutRequest]:
    value = bytes(value_bytes)
    while True:
        key = random.getrandbits(63).to_bytes(8).ljust(key_bytes, b"\0")
        yield rpc_pb2.PutRequest(key=prefix + key, value=value)


def paced(requests: Iterator[rpc_pb2.PutRequest], per_second: int, seconds: int) -> Iterator[Any]:
    """Yield `per_second` requests each second, for `seconds`."""
    start = monotonic()
    pause = threading.Event()
    with progress_bar() as update:
        for number in range(per_second * seconds):
            due = start + number / per_second
            if due > monotonic():
                pause.wait(due - monotonic())
            elif monotonic() > start + seconds:
                return
            if number % per_second == 0:
                update(number // per_second, seconds)
            yield next(requests)


def _load_named(name: str) -> Load:
    load = LOADS.get(LOAD_NAMES.get(name, name))
    if load is None:
        raise CommandFailed(f"unknown load option {name}", EXIT_BAD_FORMAT)
    return load


def _expect_no_keys(connection: Connection, prefix: bytes, prefix_text: str) -> None:
    if connection.client.range(prefix, prefix_end(prefix), limit=1).kvs:
        raise CommandFailed(
            f'prefix "{prefix_text}" has keys. '
            f"Delete with 'kvctl del --prefix {prefix_text}' first",
            EXIT_BAD_INPUT,
        )


def _clean_up(
    settings: CtlSettings,
    connection: Connection,
    prefix: bytes,
    *,
    auto_compact: bool,
    auto_defrag: bool,
) -> None:
    client = connection.client.with_options(timeout_seconds=CLEAN_UP_SECONDS_MAX)
    try:
        deleted = client.delete(prefix, prefix_end(prefix))
    except CallFailed as failure:
        print(f"FAIL: Cleanup failed during key deletion: ERROR({failure_text(failure)})")
        return
    if auto_compact:
        revision = deleted.header.revision
        print(f"Compacting with revision {revision}")
        client.compact(revision, physical=True)
        print(f"Compacted with revision {revision}")
    if auto_defrag:
        for text, endpoint in zip(connection.endpoints, client.config.endpoints, strict=False):
            print(f'Defragmenting "{text}"')
            if leader := leader_to_replace(client, endpoint, settings.command_timeout):
                move_leadership(connection, leader)
            client.with_options(endpoint=endpoint).defragment()
            print(f'Defragmented "{text}"')


def _print_errors(results: Results) -> None:
    if results.errors:
        print("FAIL: too many errors")
        for error, count in results.errors.items():
            print(f"FAIL: ERROR({error}) -> {count}")


def check_options(prefix: str) -> list[click.Parameter]:
    return [
        click.Option(["--load"], default="s", help="the workload size: s, m, l or xl (default s)"),
        click.Option(
            ["--prefix"],
            default=prefix,
            help="the prefix of the test keys, which are deleted at the end",
        ),
        Switch(["--auto-compact"], help="compact the history at the end"),
        Switch(["--auto-defrag"], help="defragment the members at the end"),
    ]


@check.command(
    "perf",
    help="Write for a minute and check throughput and delays. The loads are 150, 1000, 8000 and "
    "15000 puts per second.",
    params=check_options("/etcdctl-check-perf/"),
)
def perf(settings: CtlSettings, load: str, prefix: str, **clean_up: bool) -> None:
    workload = _load_named(load)
    key_prefix = os.fsencode(prefix)
    connection = Connection(settings)
    _expect_no_keys(connection, key_prefix, prefix)
    puts = random_puts(key_prefix, PERF_KEY_BYTES, PERF_VALUE_BYTES)
    try:
        results = write_keys(
            connection, paced(puts, workload.puts_per_second, PERF_SECONDS), workload.clients
        )
    finally:
        _clean_up(settings, connection, key_prefix, **clean_up)
    _print_errors(results)
    throughput = math.floor(results.per_second) + 1
    slowest = max(results.latencies_seconds, default=0.0)
    deviation = statistics.pstdev(results.latencies_seconds) if results.latencies_seconds else 0.0
    checks = (
        (
            results.per_second / workload.puts_per_second > THROUGHPUT_SHARE_MIN,
            f"Throughput is {throughput} writes/s",
            f"FAIL: Throughput too low: {throughput} writes/s",
        ),
        (
            slowest <= SLOWEST_SECONDS_MAX,
            f"Slowest request took {slowest:f}s",
            f"Slowest request took too long: {slowest:f}s",
        ),
        (
            deviation <= DEVIATION_SECONDS_MAX,
            f"Stddev is {deviation:f}s",
            f"Stddev too high: {deviation:f}s",
        ),
    )
    for has_passed, pass_message, fail_message in checks:
        print(f"PASS: {pass_message}" if has_passed else fail_message)
    if results.errors or not all(has_passed for has_passed, _, _ in checks):
        print("FAIL")
        click.get_current_context().exit(EXIT_FAILED)
    print("PASS")


@check.command(
    "datascale",
    help="Write keys of 1 kB and print how much memory the server needs for them. The loads are "
    "10 000, 100 000, 1 000 000 and 3 000 000 keys.",
    params=check_options("/etcdctl-check-datascale/"),
)
def datascale(settings: CtlSettings, load: str, prefix: str, **clean_up: bool) -> None:
    workload = _load_named(load)
    key_prefix = os.fsencode(prefix)
    connection = Connection(settings)
    _expect_no_keys(connection, key_prefix, prefix)
    before = _memory_bytes(connection, settings, "before")
    print(
        f"Start data scale check for work load [{workload.keys} key-value pairs, 1024 bytes per "
        f"key-value, {workload.clients} concurrent clients].",
        flush=True,
    )
    puts = random_puts(key_prefix, SCALE_KEY_BYTES, SCALE_VALUE_BYTES)
    with progress_bar() as update:

        def puts_with_progress() -> Iterator[rpc_pb2.PutRequest]:
            for number in range(workload.keys):
                if number % workload.clients == 0:
                    update(number, workload.keys)
                yield next(puts)

        results = write_keys(connection, puts_with_progress(), workload.clients)
    after = _memory_bytes(connection, settings, "after")
    _clean_up(settings, connection, key_prefix, **clean_up)
    _print_errors(results)
    if results.errors:
        click.get_current_context().exit(EXIT_FAILED)
    used_mib = (after - before) / 2**20
    print(f"PASS: Approximate system memory used : {used_mib:.2f} MB.")


def _memory_bytes(connection: Connection, settings: CtlSettings, when: str) -> float:
    """Return the memory usage of the server at the first endpoint. `when` is "before" or "after",
    for the error message."""
    from kvserver.admin.health.metrics import read_metrics  # slow to import

    try:
        config = connection.client.config
        metrics = read_metrics(config, config.endpoints[0], settings.command_timeout, MEMORY_METRIC)
    except OSError as error:
        print(f"fetch error: {error}", file=sys.stderr)
    else:
        memory_bytes = metrics.total(MEMORY_METRIC)
        if memory_bytes:
            return memory_bytes
    raise CommandFailed(f"could not read {MEMORY_METRIC} {when} the put operations")
