"""Finds the holders and waiters of locks, from the keys that the official clients write.

For each client that wants a lock, etcd's libraries and the Lock and Election services create the
key `NAME/LEASE`, with the lease ID in hexadecimal. The client with the oldest key under `NAME/`
holds the lock, or leads the election. The other clients wait, in the order of their keys' creation.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from itertools import chain

from kvserver.client.client import Client
from kvserver.client.key_ranges import KeyRange
from kvserver.proto import kv_pb2, rpc_pb2

LEASES_MAX = 2000
"""The maximum number of leases that are searched for lock keys, with one request each."""
CALLS_AT_ONCE = 16


class TooManyLeases(Exception):
    """Raised when there are too many leases to search them all for locks. Pass a key prefix
    instead."""


@dataclass(frozen=True, slots=True)
class Participant:
    """A client that holds or waits for a lock. `value` is what an election candidate proclaimed."""

    key: bytes
    lease: int
    created_revision: int
    value: bytes
    remaining_seconds: int
    """The remaining TTL of its lease; negative if the lease has already expired."""

    @property
    def lease_hex(self) -> str:
        return f"{self.lease:x}"


@dataclass(frozen=True, slots=True)
class HeldLock:
    name: bytes
    holder: Participant
    waiting: tuple[Participant, ...]


def find_locks(client: Client, ranges: Sequence[KeyRange], seconds: float) -> list[HeldLock]:
    """Return the locks in `ranges`, which must not overlap, sorted by name.

    `seconds` is the timeout of each call. Raises `CallFailed` if a call fails, and `TooManyLeases`
    if a range has all keys and the cluster has more than LEASES_MAX leases."""
    client = client.with_options(timeout_seconds=seconds)
    keys = chain.from_iterable(
        _leased_keys(client) if part.is_everything else client.iterate(part.start, end=part.end)
        for part in ranges
    )
    queues: dict[bytes, list[kv_pb2.KeyValue]] = {}
    for kv in keys:
        name = lock_name(kv.key, kv.lease)
        if name:
            queues.setdefault(name, []).append(kv)

    @cache
    def ttl_of(lease: int) -> int:
        return client.get_lease(lease).TTL

    locks = []
    for name in sorted(queues):
        queue = sorted(queues[name], key=lambda kv: kv.create_revision)
        holder, *waiting = (
            Participant(kv.key, kv.lease, kv.create_revision, kv.value, ttl_of(kv.lease))
            for kv in queue
        )
        locks.append(HeldLock(name, holder, tuple(waiting)))
    return locks


def lock_name(key: bytes, lease: int) -> bytes:
    """The name of the lock that this key belongs to; empty if the key doesn't belong to a lock."""
    name, _, suffix = key.rpartition(b"/")
    # Go writes a negative ID with a sign, Java and Rust in two's complement.
    return name if lease and suffix in (b"%x" % lease, b"%x" % (lease % 2**64)) else b""


def _leased_keys(client: Client) -> Iterator[kv_pb2.KeyValue]:
    """Find the keys of all locks by listing the keys attached to each lease."""
    listed = client.list_leases()
    if len(listed.leases) > LEASES_MAX:
        raise TooManyLeases

    def names_of(lease: rpc_pb2.LeaseStatus) -> set[bytes]:
        return {lock_name(key, lease.ID) for key in client.get_lease(lease.ID, keys=True).keys}

    with ThreadPoolExecutor(CALLS_AT_ONCE) as pool:
        names = set[bytes]().union(*pool.map(names_of, listed.leases))
    for name in sorted(names - {b""}):
        keys = client.iterate(name + b"/")  # includes the keys of locks with longer names
        yield from (kv for kv in keys if lock_name(kv.key, kv.lease) == name)
