"""Ordinary clients, which write the keys of a benchmark and measure how long their calls wait."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from threading import Event

from kvserver.client import Client, Put
from tests.support.members.servers import ServerProcess

CALL_SECONDS_MAX = 600.0
TXN_KEYS = 100
PAUSE_SECONDS = 0.002
KEY = b"/ordinary"


def connect(member: ServerProcess, timeout_seconds: float = CALL_SECONDS_MAX) -> Client:
    """Return a new, connected client that sends each call once, to this member."""
    client = member.client()
    client.status()
    return client.with_options(endpoint=member.client_endpoint, timeout_seconds=timeout_seconds)


def fill(client: Client, keys: Sequence[bytes], value: bytes, lease: int = 0) -> None:
    """Write the keys in transactions. Neighbours get different revisions, as in real data."""
    txns = -(-len(keys) // TXN_KEYS)

    def write(first: int) -> None:
        client.txn(then=[Put(key, value, lease) for key in keys[first::txns]])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(txns)))


@contextmanager
def repeating(call: Callable[[], object]) -> Iterator[list[float]]:
    """Repeat a call in a thread, with short pauses, until the block ends. The list receives the
    seconds that each call took. An error of the call is raised at the end of the block."""
    latencies: list[float] = []
    ended = Event()

    def repeat() -> None:
        while not latencies or not ended.wait(PAUSE_SECONDS):
            began = time.perf_counter()
            call()
            latencies.append(time.perf_counter() - began)

    with ThreadPoolExecutor(1) as thread:
        job = thread.submit(repeat)
        try:
            yield latencies
        finally:
            ended.set()
        job.result()


@contextmanager
def gets_and_puts(member: ServerProcess) -> Iterator[dict[str, list[float]]]:
    """Read and write one key until the block ends. Yields the latencies of `get` and `put`."""
    with connect(member) as client:
        get, put = partial(client.get, KEY), partial(client.put, KEY, b"x")
        with repeating(get) as gets, repeating(put) as puts:
            yield {"get": gets, "put": puts}


def percentile(values: Sequence[float], share: float) -> float:
    """Return a percentile of the values. `share` is a fraction, such as 0.99."""
    return sorted(values)[min(len(values) - 1, int(len(values) * share))]
