"""Keeps a client's leases alive, and revokes them. A few threads do this for all leases, so that it
continues while an event loop is blocked or a task is cancelled."""

from __future__ import annotations

import heapq
import logging
import math
import os
import secrets
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import TypeVar

from kvserver.client.errors import (
    CallFailed,
    OutcomeUnknown,
    TlsFailed,
    Unavailable,
    is_member_at_fault,
)
from kvserver.client.key_calls import KeyCalls
from kvserver.client.resumable_watch import ResumableWatch
from kvserver.client.transport import Transport
from kvserver.client.txn import Compare, Get
from kvserver.client.waiting import Inbox, in_thread, monotonic, run, sleep
from kvserver.errors import Code, NoSpace
from kvserver.proto import rpc_pb2

T = TypeVar("T")

log = logging.getLogger("kvserver.client")

RETRY_SECONDS = 0.2
ATTEMPT_SECONDS = 2.0
"""The timeout of the first attempt of a request. A member holds a request for seven seconds if its
leader has failed, and there is a new one much earlier."""
THREADS_MAX = 4
IDLE_SECONDS = 2.0
"""How long the threads wait for a new lease after the last one."""


def is_temporary(failure: CallFailed) -> bool:
    """Whether the same request may succeed later."""
    return (
        (isinstance(failure, OutcomeUnknown) and failure.message != NoSpace.message)
        or failure.message == "etcdserver: too many requests"
        or (is_member_at_fault(failure) and not isinstance(failure, TlsFailed))
        or (isinstance(failure, TlsFailed) and not failure.affects_all)
    )


async def repeat(
    client: KeyCalls, request: Callable[[KeyCalls], Awaitable[T]], deadline: float = math.inf
) -> T:
    """Make a request that is safe to repeat until it succeeds or is rejected. Raises `Unavailable`
    at the deadline."""
    for failures in count():
        seconds = min(_attempt_seconds(client, failures), deadline - monotonic())
        try:
            return await request(client.with_options(timeout_seconds=seconds))
        except CallFailed as failure:
            if not is_temporary(failure):
                raise
            if monotonic() + RETRY_SECONDS >= deadline:
                if isinstance(failure, Unavailable):
                    raise
                raise Unavailable(
                    failure.code, failure.message, failure.endpoint, was_sent=True
                ) from None
            if failures == 2:
                log.warning("Waiting for the cluster: %s", failure)
        await sleep(RETRY_SECONDS)
    raise AssertionError


def _attempt_seconds(client: KeyCalls, failures: int) -> float:
    return min(ATTEMPT_SECONDS * 1.5 ** min(failures, 20), max(client._seconds, ATTEMPT_SECONDS))


class Session:
    """One lease from its grant to its revocation, and the key of a lock on it. The client chooses
    the ID, so that it can repeat the grant and revoke a lease whose grant it never saw."""

    def __init__(self, client: KeyCalls, ttl_seconds: int) -> None:
        self.id = secrets.randbelow(2**63 - 1) + 1
        self.ttl_seconds = ttl_seconds
        self.key = b""
        self.revision = 0
        self.expires_at = math.inf
        self.ended = Inbox[None]()
        self.revoked = Inbox[None]()
        self.wakeups = Inbox[bool]()
        """For a waiting lock: gets an item when its predecessor or this session may have ended."""
        self.released_at: float | None = None
        self._client = client
        self._keeper = client.transport.shared(Keeper)
        self._process = os.getpid()
        self._may_exist = self._must_check_key = False
        self._failures = 0
        self._watch: ResumableWatch | None = None

    @property
    def is_lost(self) -> bool:
        if self._process != os.getpid():
            return True
        if monotonic() >= self.expires_at or self._client.transport.is_closed:
            self.end()
        return bool(self.ended.items)

    @property
    def guard(self) -> Compare:
        return Compare(self.key, "create", "=", self.revision)

    async def wait_lost(self, deadline: float) -> bool:
        while not self.is_lost and monotonic() < deadline:
            await self.ended.wait(min(deadline, self.expires_at))
        return self.is_lost

    async def grant(self, deadline: float) -> None:
        async def request(client: KeyCalls) -> None:
            sent_at, existed = monotonic(), self._may_exist
            self._may_exist = True  # also if the task is cancelled
            try:
                ttl = (await client.grant_lease(self.ttl_seconds, self.id)).TTL
            except CallFailed as failure:
                self._may_exist = existed or isinstance(failure, OutcomeUnknown)
                if not (existed and failure.message.endswith("lease already exists")):
                    raise
                ttl = 0
            if monotonic() - sent_at > ttl / 3:  # it was granted at an unknown time
                sent_at, ttl = monotonic(), (await client.renew_lease(self.id)).TTL
            self.ttl_seconds, self.expires_at = ttl or self.ttl_seconds, sent_at + ttl

        await repeat(self._client, request, deadline)
        self._keeper.schedule(self, self.expires_at - self.ttl_seconds * 2 / 3)

    def watch_key(self, revision: int) -> None:
        """End the session if its key is deleted after `revision`."""

        def on_change(is_deleted: bool) -> None:
            self._must_check_key = True  # a watch that has failed is replaced by polling
            if is_deleted:
                self.end()

        self._watch = self.watch_deletion(self.key, revision, on_change)

    def watch_deletion(
        self, key: bytes, revision: int, on_change: Callable[[bool], object]
    ) -> ResumableWatch:
        request = rpc_pb2.WatchCreateRequest(key=key, filters=["NOPUT"])
        transport = self._client.transport
        watch = ResumableWatch(transport, request, start=revision + 1, on_change=on_change)
        watch.open()
        return watch

    def end(self) -> None:
        if not self.ended.items:
            self.ended.put(None)
            self.wakeups.put(True)
        if self._watch:
            self._watch.close()

    async def release(self, seconds: float) -> None:
        """Revoke the lease, and wait for that for up to `seconds`. It continues afterwards."""
        # A child process leaves its parent's lease alone. While the interpreter exits, the other
        # threads are frozen.
        if self._process != os.getpid() or sys.is_finalizing():
            return
        self.end()
        if self._may_exist and not self.revoked.items and not self._client.transport.is_closed:
            self.released_at, self._failures = monotonic(), 0
            self._keeper.schedule(self, 0.0)
            await self.revoked.wait(self.released_at + seconds)

    def step(self) -> float | None:
        """Renew or revoke the lease once. Return when to do so again, or None."""
        seconds = _attempt_seconds(self._client, self._failures)
        try:
            if self.released_at is not None:
                return run(self._revoke(self._client.with_options(timeout_seconds=seconds)))
            seconds = min(seconds, max(self.ttl_seconds / 3, 1.0))
            return run(self._renew(self._client.with_options(timeout_seconds=seconds)))
        except CallFailed as failure:
            self._failures += 1
            if self._failures == 2:
                verb = "renewed" if self.released_at is None else "revoked"
                log.warning("The lease %x can't be %s yet: %s", self.id, verb, failure)
            return monotonic() + RETRY_SECONDS

    async def _renew(self, client: KeyCalls) -> float | None:
        if self.is_lost:
            return None
        sent_at = monotonic()
        ttl = (await client.renew_lease(self.id)).TTL
        if not self.is_lost:  # the member counts from a later moment, so the client gives up first
            self.expires_at, self._failures = sent_at + ttl, 0
        if self._must_check_key and not (await client.txn([self.guard], [Get(self.key)])).succeeded:
            self.end()
        return None if self.is_lost else sent_at + ttl / 3

    async def _revoke(self, client: KeyCalls) -> float | None:
        """The lease's expiry is no reason to stop, because a new leader extends all leases."""
        try:
            await client.revoke_lease(self.id)
        except CallFailed as failure:
            if is_temporary(failure) and not client.transport.is_closed:
                raise
            if failure.code is not Code.NOT_FOUND:
                log.warning("The lease %x stays until it expires: %s", self.id, failure)
        self.revoked.put(None)
        return None


class Keeper:
    """Runs the steps of a transport's sessions when they are due."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._changed = threading.Condition()
        self._turns: dict[Session, int] = {}
        """The number of each session's current entry in `_queue`, or of its running step."""
        self._queue: list[tuple[float, int, Session]] = []
        self._numbers = count()
        self._threads = self._busy = 0
        self._used_at = 0.0

    def schedule(self, session: Session, at: float) -> None:
        with self._changed:
            number = self._turns[session] = next(self._numbers)
            heapq.heappush(self._queue, (at, number, session))
            if len(self._queue) > 2 * len(self._turns) + 16:
                self._queue = sorted(e for e in self._queue if self._turns.get(e[2]) == e[1])
            self._staff()

    async def finish_revocations(self, seconds: float) -> None:
        """Wait for each released lease until `seconds` after its release."""
        for session in [*self._turns]:
            if session.released_at is not None:
                await session.revoked.wait(session.released_at + seconds)

    def end_all(self) -> None:
        """End the sessions and the threads, after the transport was closed."""
        for session in [*self._turns]:
            session.end()
            session.revoked.put(None)
        with self._changed:
            self._changed.notify_all()

    def stop_if_idle(self) -> bool:
        """Let the threads end now and return True, unless a lease is still renewed or revoked."""
        with self._changed:
            self._used_at = -math.inf
            self._changed.notify_all()
            return all(session.revoked.items for session in self._turns)

    def _staff(self) -> None:
        """Make sure that a thread waits for the next step."""
        if self._threads > self._busy:
            self._changed.notify()
        elif self._threads < THREADS_MAX:
            with suppress(RuntimeError):  # the interpreter exits
                in_thread(self._work)
                self._threads += 1

    def _work(self) -> None:
        while turn := self._next_turn():
            number, session = turn
            again_at = None
            try:
                again_at = session.step()
            except Exception:
                log.exception("The lease %x is given up", session.id)
            with self._changed:
                self._busy, self._used_at = self._busy - 1, monotonic()
                if self._turns.get(session) != number:
                    continue  # it was released meanwhile
                if again_at is None:
                    del self._turns[session]
                else:
                    self.schedule(session, again_at)

    def _next_turn(self) -> tuple[int, Session] | None:
        with self._changed:
            while not self._transport.is_closed:
                while self._queue and self._turns.get(self._queue[0][2]) != self._queue[0][1]:
                    heapq.heappop(self._queue)
                due_at = self._queue[0][0] if self._queue else self._used_at + IDLE_SECONDS
                if (left := due_at - monotonic()) > 0:
                    self._changed.wait(min(left, IDLE_SECONDS))
                elif not self._queue:
                    break
                else:
                    _, number, session = heapq.heappop(self._queue)
                    self._busy += 1
                    if len(self._turns) > self._busy:
                        self._staff()
                    return number, session
            self._threads -= 1
            return None
