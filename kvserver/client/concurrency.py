"""Leases that are kept alive, and locks and elections that are compatible with etcd's clients.

Every client that wants the lock `name` creates the key `name/<lease>`. The oldest key holds the
lock; the others wait until all older keys are deleted (spec/concurrency.md).
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import TypeVar

from kvserver.client.errors import CallFailed, Compacted, LockLost
from kvserver.client.key_calls import KeyCalls
from kvserver.client.key_ranges import Text, bounds, prefix_end, to_bytes
from kvserver.client.txn import Compare, Put
from kvserver.client.waiting import Inbox, in_thread, monotonic, result_of, run
from kvserver.client.watch import Watch
from kvserver.proto import rpc_pb2
from kvserver.proto.kv_pb2 import Event, KeyValue

L = TypeVar("L", bound="Lease")

RETRY_SECONDS = 0.2
"""The pause after a failed renewal, and between checks of the lease while waiting for a lock."""


class Lease:
    """A lease that a thread renews until its `with` block ends."""

    id: int
    """The ID, for `put(…, lease=lease.id)`."""
    ttl_seconds: int
    """The time to live that the cluster has granted."""

    def __init__(self, lease: int, ttl_seconds: int, requested_at: float) -> None:
        self.id, self.ttl_seconds = lease, ttl_seconds
        self._expires_at = requested_at + ttl_seconds
        self._ended = Inbox[None]()

    @property
    def is_lost(self) -> bool:
        """Whether the lease has ended, or may have because it couldn't be renewed in time. A
        revocation by another client is noticed within a third of the time to live."""
        if monotonic() >= self._expires_at:
            self._end()
        return bool(self._ended.items)

    def wait_lost(self, timeout_seconds: float | None = None) -> bool:
        """Wait until `is_lost` is true or the time is up, and return `is_lost`."""
        return run(self.await_lost(timeout_seconds))

    async def await_lost(self, timeout_seconds: float | None = None) -> bool:
        """The asyncio form of `wait_lost`."""
        deadline = monotonic() + (float("inf") if timeout_seconds is None else timeout_seconds)
        while not self.is_lost and monotonic() < deadline:
            await self._ended.wait(min(deadline, self._expires_at) - monotonic())
        return self.is_lost

    def _end(self) -> None:
        if not self._ended.items:
            self._ended.put(None)

    async def _keep_alive(self, client: KeyCalls) -> None:
        pause = period = self.ttl_seconds / 3
        while not await self.await_lost(pause) and not client.transport.is_closed:
            sent_at = monotonic()
            try:
                renewed = await client.with_options(timeout_seconds=period).renew_lease(self.id)
            except CallFailed:
                pause = RETRY_SECONDS
                continue
            # The member counts from a later moment, so the client gives up first.
            if not self.is_lost:
                self._expires_at, pause = sent_at + renewed.TTL, period
        self._end()


class Lock(Lease):
    """A lock or a leadership that is held. It is also lost if its key is deleted."""

    key: bytes
    """The key that represents the holder."""
    revision: int
    """The revision that created the key. Each holder has a higher one than those before it, so it
    can serve as a fencing token."""

    @property
    def is_held(self) -> Compare:
        """A comparison for `txn`, so that a write happens only while the lock is held."""
        return Compare(self.key, "create", "=", self.revision)


class ConcurrencyCalls(KeyCalls):
    def watch(
        self,
        key: Text,
        end: Text = b"",
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
    ) -> Watch:
        """Watch a key, the keys in `[key, end)` or those with the `prefix` `key`.

        Events begin at `start_revision`, by default when the `with` block begins. With `prev_kv`,
        they include the replaced value."""
        if start_revision < 0:
            raise ValueError("start_revision is negative")
        start, range_end = bounds(key, end, prefix)
        request = rpc_pb2.WatchCreateRequest(
            key=start, range_end=range_end, start_revision=start_revision, prev_kv=prev_kv
        )
        return Watch(self, request)

    def lease(self, ttl_seconds: int = 10) -> AbstractAsyncContextManager[Lease]:
        """Grant a lease, keep it alive during the `with` block, and revoke it afterwards."""
        return self._kept_alive(Lease, ttl_seconds)

    def lock(
        self, name: Text, *, ttl_seconds: int = 10, timeout_seconds: float | None = None
    ) -> AbstractAsyncContextManager[Lock]:
        """Wait for a lock and hold it during the `with` block. It isn't reentrant.

        Others get it `ttl_seconds` after this process has died. Raises TimeoutError after waiting
        for `timeout_seconds`, and `LockLost` at the end of the block if the lock ended earlier."""
        return self.election(name, b"", ttl_seconds=ttl_seconds, timeout_seconds=timeout_seconds)

    @asynccontextmanager
    async def election(
        self,
        name: Text,
        value: Text,
        *,
        ttl_seconds: int = 10,
        timeout_seconds: float | None = None,
    ) -> AsyncIterator[Lock]:
        """Become the leader of an election and stay it during the `with` block. This is a `lock`
        whose holder publishes `value` for `leader` and `observe`."""
        deadline = monotonic() + (float("inf") if timeout_seconds is None else timeout_seconds)
        async with self._kept_alive(Lock, ttl_seconds) as lock:
            lock.key = b"%s/%x" % (to_bytes(name), lock.id)
            lock.revision = (await self.put(lock.key, value, lease=lock.id)).header.revision
            await self._wait_for_older_keys(lock, to_bytes(name) + b"/", deadline)
            checked = await self.range(lock.key)
            if not checked.kvs or lock.is_lost:
                raise _lost(lock)
            async with self.watch(lock.key, start_revision=checked.header.revision + 1) as changes:
                in_thread(lambda: self._notice_deletion(lock, changes))
                yield lock
            if lock.is_lost:
                raise _lost(lock)

    async def proclaim(self, leadership: Lock, value: Text) -> None:
        """Change the value that a leader publishes. Raises `LockLost` if it no longer leads."""
        put = Put(leadership.key, value, leadership.id)
        if not (await self.txn([leadership.is_held], [put])).succeeded:
            raise _lost(leadership)

    async def leader(self, name: Text) -> KeyValue | None:
        """Return the key and the value of an election's leader; None if there is no candidate."""
        found = await self._oldest(name)
        return found.kvs[0] if found.kvs else None

    async def observe(self, name: Text) -> AsyncGenerator[KeyValue, None]:
        """Yield an election's leader, and again whenever the leader or its value changes."""
        last = None
        while True:
            found = await self._oldest(name)
            leader = found.kvs[0] if found.kvs else None
            if leader is not None and leader != last:
                yield (last := leader)
            key = leader.key if leader else to_bytes(name) + b"/"
            watch = self.watch(key, prefix=not leader, start_revision=found.header.revision + 1)
            with suppress(Compacted):
                async with watch:
                    while leader and (event := await watch.aget()) and event.type == Event.PUT:
                        yield (last := event.kv)
                    if not leader:
                        await watch.aget()

    @asynccontextmanager
    async def _kept_alive(self, kind: type[L], ttl_seconds: int) -> AsyncIterator[L]:
        requested_at = monotonic()
        granted = await self.grant_lease(ttl_seconds)
        lease = kind(granted.ID, granted.TTL, requested_at)
        try:
            if monotonic() - requested_at > granted.TTL / 3:  # the cluster was unavailable
                requested_at = monotonic()
                lease = kind(granted.ID, (await self.renew_lease(granted.ID)).TTL, requested_at)
            in_thread(lambda: run(lease._keep_alive(self)))
            yield lease
        finally:
            # In a thread, so that it continues if the task is cancelled. If it fails, the lease has
            # expired or will. While the interpreter exits, using threads would hang.
            if not sys.is_finalizing():
                lease._end()
                with suppress(CallFailed):
                    await result_of(in_thread(lambda: run(self.revoke_lease(lease.id))))

    async def _oldest(self, name: Text) -> rpc_pb2.RangeResponse:
        return await self.range(to_bytes(name) + b"/", prefix=True, sort_by="create", limit=1)

    async def _wait_for_older_keys(self, lock: Lock, prefix: bytes, deadline: float) -> None:
        predecessor = rpc_pb2.RangeRequest(
            key=prefix,
            range_end=prefix_end(prefix),
            sort_order=rpc_pb2.RangeRequest.DESCEND,
            sort_target=rpc_pb2.RangeRequest.CREATE,
            max_create_revision=lock.revision - 1,
            limit=1,
        )
        while (found := await self.read(lambda s: s.kv.Range, predecessor)).kvs:
            watch = self.watch(found.kvs[0].key, start_revision=found.header.revision + 1)
            with suppress(Compacted):
                async with watch:
                    while True:
                        if lock.is_lost:
                            raise _lost(lock)
                        if (left := deadline - monotonic()) <= 0:
                            raise TimeoutError(f"another client holds {_shown(prefix[:-1])}")
                        if await watch.aget(min(left, RETRY_SECONDS)) or self.transport.is_closed:
                            break

    def _notice_deletion(self, lock: Lock, changes: Watch) -> None:
        """Mark the lock as lost when its key is deleted. If the watch fails, poll instead."""
        try:
            if any(event.type == Event.DELETE for event in changes):
                lock._end()
        except CallFailed:
            while not lock.wait_lost(lock.ttl_seconds / 3):
                with suppress(CallFailed):
                    if run(self.get(lock.key)) is None:
                        lock._end()


def _lost(lock: Lock) -> LockLost:
    return LockLost(f"the lease of {_shown(lock.key)} has ended, or the key was deleted")


def _shown(key: bytes) -> str:
    return repr(key.decode(errors="backslashreplace"))
