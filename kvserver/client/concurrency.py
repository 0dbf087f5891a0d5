"""Leases, and locks and elections that are compatible with etcd's clients.

Every client that wants the lock `name` creates the key `name/<lease ID>`. These keys are the lock's
*queue*. The owner of the oldest key holds the lock, and every other client waits until all keys
before its own are deleted (spec/concurrency.md). An election is a lock whose key has a value.

This module uses the following terms:

- A *session* is a lease that is renewed in the background (`sessions.py`).
- A *place* is a session with a key in a lock's queue.
- A *waiter* is a thread or task that waits for a lock. The waiters of one client share their
  places (see `_Waiters`).
- A *use* is one acquisition of a lease or lock, by `acquire` or by a `with` block.

`deadline` is the time at which a waiter stops waiting for the holder. `answer_by` is the time at
which it stops waiting for a response from the cluster.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any, NoReturn, ParamSpec, Self, TypeVar

from kvserver.client.errors import CallFailed, Compacted, LockLost, Unavailable
from kvserver.client.key_calls import KeyCalls
from kvserver.client.key_ranges import Text, prefix_end, to_bytes
from kvserver.client.sessions import ATTEMPT_SECONDS, RETRY_SECONDS, Session, repeat
from kvserver.client.stubs import lock_check
from kvserver.client.transport import Transport
from kvserver.client.txn import Compare, Get, Put, Txn, txn_request
from kvserver.client.waiting import (
    Inbox,
    deadline_in,
    has_ended,
    in_thread,
    is_blocking,
    log,
    monotonic,
    run,
    running_loop,
    sleep,
)
from kvserver.client.watch import AsyncWatch, watch_request
from kvserver.errors import Code
from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.kv_pb2 import Event, KeyValue

P = ParamSpec("P")
T = TypeVar("T")

GIVE_UP_SECONDS = 0.5
"""How long a call that has timed out or was cancelled still waits for its lease's revocation."""
STARTING_SESSIONS_MAX = 32
"""How many tasks at a time get a lease and join a lock's queue. In a larger burst, the requests
would time out, and the first leases would need renewals before their keys exist."""
RECHECK_SECONDS = 30.0
"""How often a waiter reads the queue, because an old etcd can lose an event (spec/watch.md D5)."""
PLACES_MAX = 32
"""How many keys a client has in one lock's queue. Each has a lease to renew, and makes every check
of the queue slower."""
UNCHECKED_SECONDS_MAX = 2.0
"""How long a client keeps its places while none of its waiters reads the lock's queue.

This happens if each waiter times out or is cancelled before its read is answered. One of the places
could then hold the lock unnoticed, and block all other clients."""
CLIENT_PLACES = 128
"""How many places a client divides among its locks with several waiters. Each lock gets at
least one place. Without this limit, thousands of leases could delay the renewals of held locks."""
LOST = "is lost: its lease has ended, or its key was deleted"
RUNS_LATER = (
    "can't decorate a coroutine or generator, because it would run after the release: "
    "use `with` inside the function"
)
CONTEXT_MANAGER_CLASSES = "_GeneratorContextManager", "_AsyncGeneratorContextManager"
"""The classes that functions with `contextmanager` or `asynccontextmanager` return."""

_entered = ContextVar[tuple["_Use", ...]]("entered", default=())
"""The `with` blocks that were entered in the current context. The thread alone doesn't identify a
block's owner, because a pool's thread can serve another request while a generator is suspended
inside the block."""


class _Use:
    """One acquisition of a lease or lock, from the first wait to the release."""

    def __init__(self) -> None:
        self.session: Session | None = None
        self.is_over = False
        self.turn = Inbox[bool]()
        """Wakes this use when it may have reached the front of a queue, or should add a place."""
        self.waiters: _Waiters | None = None

    async def wait_in(self, queue: list[_Use], deadline: float) -> bool:
        """Wait until this use is at the front of `queue`. Return False at the deadline."""
        while queue[0] is not self:
            if not await self.turn.take(deadline):
                return False
        return True

    def leave(self, queue: list[_Use]) -> None:
        with suppress(ValueError):
            queue.remove(self)
        for following in queue[:1]:  # a copy, because another thread may empty the queue
            following.turn.put(True)


class _ContendedLocks(set["_Waiters"]):
    """The locks for which several threads or tasks of a client wait."""

    def __init__(self, _: Transport) -> None:
        super().__init__()

    def stop_if_idle(self) -> bool:
        """Return True, because there is no thread to stop before a fork (`Transport.shared`)."""
        return True


class _Waiters:
    """The threads and tasks of a client that wait for one lock. Thread-safe.

    A *place* is a session whose key is in the lock's queue in the cluster. The client has a place
    for each waiter, up to `PLACES_MAX`.

    A place doesn't belong to a particular waiter. The first waiter uses the oldest place, and a
    waiter that leaves gives up the newest place. If each waiter had its own place, an overloaded
    lock would always pass to a waiter that has just timed out."""

    def __init__(self, transport: Transport) -> None:
        self._contended = transport.shared(_ContendedLocks)
        self.queue: list[_Use] = []
        self.answered_at = -math.inf
        """When the cluster last answered a check for a waiter without a place."""
        self.unchecked_since = math.inf
        """Since when waiters have been leaving the front of `queue` without a read of the lock's
        keys. Each read resets it to infinity. See `UNCHECKED_SECONDS_MAX`."""
        self._places: list[Session] = []
        self._adding: set[_Use] = set()
        # The lock is reentrant, because a finalizer may use it in a thread that already holds it.
        self._lock = threading.RLock()

    @property
    def places(self) -> list[Session]:
        """The places that haven't ended, oldest first."""
        alive = [place for place in self._places if not place.is_lost]
        return sorted(alive, key=lambda place: place.revision)

    def join(self, use: _Use) -> None:
        with self._lock:
            use.waiters = self
            self.queue.append(use)
            if len(self.queue) > 1:
                self._contended.add(self)

    def reserve(self, use: _Use) -> bool:
        """Reserve a new place if the client needs one, and return whether it was reserved. The
        caller must then create the place and pass it to `add`."""
        with self._lock:
            if needs_place := self._needs_place():
                self._adding.add(use)
                self._ask_for_place()
            return needs_place

    def _needs_place(self) -> bool:
        contended_locks = max(len(self._contended), 1)
        places_per_lock = max(CLIENT_PLACES // contended_locks, 1)
        place_count = len(self.places) + len(self._adding)
        return place_count < min(len(self.queue), PLACES_MAX, places_per_lock)

    def _ask_for_place(self) -> None:
        """If the client needs another place, wake a waiter to create it. Choose the newest idle
        waiter, which has the most time left."""
        if self._needs_place():
            idle = [use for use in self.queue[-PLACES_MAX:] if use not in self._adding]
            if idle:
                idle[-1].turn.put(True)

    def add(self, use: _Use, place: Session) -> None:
        with self._lock:
            places = self.places
            if places and places[0].revision > place.revision:
                places[0].wakeups.put(True)  # the first waiter must change to the older place
            self._places = [*self._places, place]
            use.session = None
            self._adding.discard(use)
            self._give_up(self.places[len(self.queue) :])

    def take(self, use: _Use, place: Session) -> bool:
        """Give `use` the place that holds the lock. Return False if its lease has ended."""
        with self._lock:
            if place.is_lost:
                return False
            self._places = [p for p in self._places if p is not place]
            use.session = place
            self.leave(use)
            return True

    def leave(self, use: _Use) -> list[Session]:
        """Stop waiting for the lock. If the client then has more sessions in the lock's queue than
        it has waiters, end the newest sessions. Return the ended sessions."""
        with self._lock:
            self._adding.discard(use)
            is_stuck = False
            if self.queue and self.queue[0] is use:
                now = monotonic()
                self.unchecked_since = min(self.unchecked_since, now)
                is_stuck = now - self.unchecked_since > UNCHECKED_SECONDS_MAX
            use.leave(self.queue)
            if len(self.queue) <= 1:
                self._contended.discard(self)
            kept = 0 if is_stuck else len(self.queue)
            ended = self._give_up(self.places[kept:])
            if not self._places:
                self.unchecked_since = math.inf
            self._ask_for_place()
            use.waiters = None
            return ended

    def _give_up(self, places: list[Session]) -> list[Session]:
        for place in places:
            place.abandon()
        self._places = self.places
        return places

    def stop_if_idle(self) -> bool:
        """Return True, because there is no thread to stop before a fork (`Transport.shared`)."""
        return True


class _Holder:
    """The base class of leases and locks. Each acquisition has a new `Session`."""

    def __init__(self, client: KeyCalls, ttl_seconds: int, timeout_seconds: float | None) -> None:
        if not isinstance(ttl_seconds, int) or ttl_seconds < 1:
            raise ValueError(
                f"ttl_seconds must be a whole number of at least 1, not {ttl_seconds!r}"
            )
        self._client = client
        self._ttl_seconds = ttl_seconds
        self._timeout = timeout_seconds
        self._reset()

    def _reset(self) -> None:
        self._last: Session | None = None
        self._process = os.getpid()
        self._acquired: list[_Use] = []
        """The use that `acquire` has started, if any. `release` removes it."""
        self._block_owner: object = None
        """The thread or task whose `with` block holds the lease or lock. It is used to detect a
        deadlock."""
        self._uses: list[_Use] = []
        """The current use, followed by the `with` blocks that wait until it ends.

        Uses of one object never overlap. Otherwise a block that has lost the lock could read the
        next holder's `guard`, and its writes would succeed."""

    @property
    def _current(self) -> _Use | None:
        return next(iter(self._uses[:1]), None)

    @property
    def _session(self) -> Session:
        if self._last is None:
            raise RuntimeError(
                "this lock or lease hasn't been acquired yet: use `with` or `acquire`"
            )
        return self._last

    @property
    def id(self) -> int:
        """The lease's ID. Each acquisition has a new one."""
        return self._session.id

    @property
    def ttl_seconds(self) -> int:
        """The time to live. The cluster may grant a longer one than was requested."""
        return self._last.ttl_seconds if self._last else self._ttl_seconds

    @property
    def is_lost(self) -> bool:
        """Whether the lease or lock isn't held. It is true before `acquire`, after `release`, and
        if the lease couldn't be renewed in time. If another client revokes the lease or deletes a
        lock's key, it becomes true within a third of the time to live."""
        return self._last is None or self._last.is_lost

    def __bool__(self) -> NoReturn:
        """Raise TypeError, because `if lock:` could mean "is held" or "is not None"."""
        raise TypeError("a lock or lease has no truth value: test `is_lost`, or `is not None`")

    def _run(self, use: _Use | None, step: Coroutine[Any, Any, T]) -> T:
        """Run `step` in this thread, and end `use` if it raises. An exception from a signal handler
        can skip the step's own clean-up, and the lease would then be renewed for ever."""
        try:
            return run(step)
        except BaseException:
            if use and not use.is_over:
                run(self._end(use, 0.0))
            raise

    async def _acquire(
        self, use: _Use, timeout_seconds: float | None, *, is_block: bool = False
    ) -> bool:
        if isinstance(timeout_seconds, bool):
            raise TypeError(
                "acquire takes a timeout, not a bool: use 0 to try once, or math.inf for no limit"
            )
        deadline = deadline_in(self._timeout if timeout_seconds is None else timeout_seconds)
        if self._process != os.getpid():
            self._reset()
        seconds = GIVE_UP_SECONDS
        session = None
        try:
            self._check_sharing(use, is_block, deadline)
            obtain = self._obtain_shared if is_block else self._obtain
            if session := await obtain(use, deadline):
                session.is_held = True
            return session is not None
        except (Unavailable, GeneratorExit):
            seconds = 0.0
            raise
        finally:
            if session and is_block:
                self._block_owner = _caller()
                self._last = session
            elif session:
                self._last = session
                self._acquired.append(use)
            else:
                await self._end(use, seconds)

    def _check_sharing(self, use: _Use, is_block: bool, deadline: float) -> None:
        """Raise RuntimeError if this object can't be acquired now, or if waiting would deadlock.
        Unless `is_block` is set, this also appends `use` to `_uses`."""
        if is_block:
            is_in_use = bool(self._acquired)
        else:
            self._uses.append(use)
            is_in_use = self._current is not use
        if is_in_use:
            raise RuntimeError(
                "this lock or lease is in use until `release` is called, even if it was lost: "
                "use a separate object for each `acquire`, or share it only in `with` blocks"
            )
        # A block that waits for itself would deadlock. Without an event loop, the same thread isn't
        # proof that the caller is inside the block (see `_entered`).
        is_inside_block = self._current in _entered.get() or running_loop()
        if self._block_owner is _caller() and is_inside_block and deadline == math.inf:
            raise RuntimeError("this lock or lease is already held, and isn't reentrant")

    async def _obtain_shared(self, use: _Use, deadline: float) -> Session | None:
        """Obtain a session for a `with` block, after the earlier blocks of this object have ended.
        Return None at the deadline."""
        self._uses.append(use)
        if not await use.wait_in(self._uses, deadline):
            return None
        return await self._obtain(use, deadline)

    async def _obtain(self, use: _Use, deadline: float) -> Session | None:
        """Wait until `use` holds the lease or lock, and return its session; None at the
        deadline."""
        session, _ = await self._new_session(use, deadline)
        return session

    async def _new_session(self, use: _Use, deadline: float) -> tuple[Session, Any]:
        """Give the use a session, and return it with the result of `_begin`."""
        answer_by = max(deadline, monotonic() + ATTEMPT_SECONDS)
        # A semaphore limits how many sessions start at once. With a timeout of 0, the deadline has
        # already passed, so the wait for the semaphore may last up to the client's timeout.
        queued_until = deadline_in(self._client._seconds if monotonic() >= deadline else 0.0)
        semaphores = self._client.transport.semaphores
        name = Session, self._client._endpoint

        async def begin() -> Any:
            nonlocal answer_by
            # The wait for the semaphore may have used up the time for the response. Allow a full
            # attempt from now, but don't extend the time beyond `queued_until`.
            answer_by = max(answer_by, min(monotonic() + ATTEMPT_SECONDS, queued_until))
            return await self._begin(session, answer_by)

        while True:
            session = use.session = Session(self._client, self._ttl_seconds)
            response = await semaphores.run(
                name, STARTING_SESSIONS_MAX, begin, max(answer_by, queued_until)
            )
            if not session.is_lost:
                return session, response
            await self._pause_after_loss(session, answer_by)

    async def _pause_after_loss(self, session: Session, answer_by: float) -> None:
        session.abandon()
        if monotonic() + RETRY_SECONDS >= answer_by:
            raise self._client.transport.unavailable(
                "the new lease expired or was revoked before it could be used"
            )
        await sleep(RETRY_SECONDS)

    async def _begin(self, session: Session, answer_by: float) -> Any:
        """Grant the session's lease. Locks override this to also create their key. Raises
        `Unavailable` if the cluster hasn't responded at the time `answer_by`."""
        await session.grant(answer_by)

    async def _release(self) -> bool:
        try:
            use = self._acquired.pop()
        except IndexError:
            raise RuntimeError(
                "`release` was called without a successful `acquire`; "
                "a `with` block releases automatically"
            ) from None
        return await self._check_and_end(use, self._client._seconds) is None

    async def _check_and_end(self, use: _Use, seconds: float) -> str | None:
        """Check that `use` still holds its lease or lock, and release it, within about `seconds`.
        Return None if it was held until now. Otherwise return a text for the error message, such as
        `LOST`."""
        session = use.session
        assert session
        deadline = deadline_in(seconds)
        try:
            loss = None if await session.check_before_release(deadline) else LOST
        except CallFailed as failure:
            loss = f"may be lost: its key couldn't be checked at the release ({failure.reason})"
        except BaseException:
            await self._end(use, 0.0)
            raise
        await self._end(use, max(deadline - monotonic(), GIVE_UP_SECONDS))
        return LOST if session.was_lease_missing else loss

    async def _end(self, use: _Use, seconds: float) -> None:
        """End `use`, whether it is still waiting or already holding, and wait up to `seconds` for
        the revocation of its lease. Calling this again is harmless."""
        with suppress(ValueError):
            self._acquired.remove(use)
        try:
            until = deadline_in(seconds)
            places = use.waiters.leave(use) if use.waiters else []
            if use.session:
                await use.session.release(seconds)
            for place in places:
                await place.revoked.wait(until)
        finally:
            if self._current is use:
                self._block_owner = None
            use.leave(self._uses)
        use.is_over = True

    async def _enter(self, use: _Use) -> Self:
        if not await self._acquire(use, None, is_block=True):
            raise TimeoutError(f"{self._describe()} is held by another client, thread or task")
        return self

    async def _exit(self, error: BaseException | None) -> None:
        # There is nothing to release if a child process has used this object inside its parent's
        # block.
        if self._block_owner is None:
            return
        use = self._uses[0]
        if isinstance(error, SystemExit) and not error.code:
            error = None  # treat `sys.exit(0)` as a normal end, so that a lost lock raises
        if error is None or isinstance(error, Exception):
            loss = await self._check_and_end(use, self._client._seconds)
        elif isinstance(error, GeneratorExit):  # don't wait: this may run in the garbage collector
            loss = LOST if use.session and use.session.is_lost else None
            await self._end(use, 0.0)
        else:  # cancelled or interrupted
            loss = await self._check_and_end(use, GIVE_UP_SECONDS)
        if loss:
            self._report_loss(loss, error)

    async def _wait_lost(self, timeout_seconds: float | None) -> bool:
        return self._last is None or await self._last.wait_lost(deadline_in(timeout_seconds))

    def _describe(self) -> str:
        return "the lease"

    def _report_loss(self, loss: str, error: BaseException | None = None) -> None:
        pass


class Lease(_Holder):
    """A lease that is renewed in the background from `acquire` to `release`, during a `with` block,
    or during each call of a function that it decorates. It can be acquired again.

    Blocks and calls of several threads take turns, in the order of their arrival.
    `acquire` is for one caller at a time."""

    def acquire(self, timeout_seconds: float | None = None) -> bool:
        """Wait until the lease or lock is held, and return True. Return False if another holder
        keeps it for longer than `timeout_seconds`, which defaults to this object's timeout.

        Raises `Unavailable` if the cluster doesn't answer within the timeout; the cluster always
        gets at least two seconds. Raises RuntimeError if this object is already in use."""
        use = _Use()
        return self._run(use, self._acquire(use, timeout_seconds))

    def release(self) -> bool:
        """Revoke the lease, which deletes its keys, and return whether it was held until now. If
        the cluster doesn't answer within the client's timeout, this continues in the background.

        Any thread may call it, once for each successful `acquire`; otherwise it raises
        RuntimeError. It can't end a `with` block."""
        return self._run(next(iter(self._acquired), None), self._release())

    def wait_lost(self, timeout_seconds: float | None = None) -> bool:
        """Wait until `is_lost` is true or the time is up, and return `is_lost`."""
        return run(self._wait_lost(timeout_seconds))

    def __enter__(self) -> Self:
        use = _Use()
        still_open = [entered for entered in _entered.get() if not entered.is_over]
        _entered.set((*still_open, use))
        return self._run(use, self._enter(use))

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._run(self._current, self._exit(error))

    def __call__(self, function: Callable[P, T]) -> Callable[P, T]:
        """Decorate `function`, so that each call holds the lease or lock. Raises TypeError for a
        coroutine function or a generator function."""
        kinds = inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction
        if any(is_kind(function) for is_kind in kinds):
            raise TypeError(RUNS_LATER)
        wraps_generator = inspect.isgeneratorfunction(inspect.unwrap(function))

        @wraps(function)
        def call(*arguments: P.args, **options: P.kwargs) -> T:
            with self:
                result = function(*arguments, **options)
            # Another decorator may have hidden the function's kind.
            if inspect.iscoroutine(result) or (inspect.isgenerator(result) and wraps_generator):
                result.close()
            elif type(result).__name__ not in CONTEXT_MANAGER_CLASSES:
                return result
            raise TypeError(RUNS_LATER)

        return call


class AsyncLease(_Holder):
    """A `Lease` for `async with` and for coroutine functions."""

    async def acquire(self, timeout_seconds: float | None = None) -> bool:
        """Wait until the lease or lock is held; see `Lease.acquire`."""
        return await self._acquire(_Use(), timeout_seconds)

    async def release(self) -> bool:
        """Revoke the lease, even if the task is cancelled meanwhile; see `Lease.release`."""
        return await self._release()

    async def wait_lost(self, timeout_seconds: float | None = None) -> bool:
        """Wait until `is_lost` is true or the time is up, and return `is_lost`."""
        await asyncio.sleep(0)  # a loop that polls must let other tasks run
        return await self._wait_lost(timeout_seconds)

    async def __aenter__(self) -> Self:
        return await self._enter(_Use())

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._exit(error)

    def __call__(self, function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        if not inspect.iscoroutinefunction(function):
            raise TypeError("only an `async def` function without `yield` can be decorated")

        @wraps(function)
        async def call(*arguments: P.args, **options: P.kwargs) -> T:
            async with self:
                result: T = await function(*arguments, **options)
                return result

        return call


class _LockBase(_Holder):
    """The base class of locks and elections."""

    def __init__(
        self,
        client: KeyCalls,
        name: Text,
        value: Text,
        ttl_seconds: int,
        timeout_seconds: float | None,
    ) -> None:
        super().__init__(client, ttl_seconds, timeout_seconds)
        self._prefix = to_bytes(name) + b"/"
        self._value = to_bytes(value)

    @property
    def key(self) -> bytes:
        """The key that represents the holder. Deleting the key ends the lock. Write to it only with
        `lease=lock`; otherwise the key stays after a crash."""
        session = self._session
        session.is_key_exposed = True
        return session.key

    @property
    def revision(self) -> int:
        """The revision that created the key. It rises with each new holder, so it can serve as a
        fencing token."""
        return self._session.revision

    @property
    def guard(self) -> Compare:
        """A comparison for `txn`, so that a write happens only while the lock is held."""
        return self._session.guard

    async def _obtain_shared(self, use: _Use, deadline: float) -> Session | None:
        """Obtain the lock for a `with` block of a shared object.

        An earlier block of this object may have lost the lock and still be running. In that case,
        release the lock for other clients, wait for the end of that block, and queue again."""
        while session := await self._obtain(use, deadline):
            self._uses.append(use)
            # Keep the lock while waiting only if the earlier block has already begun its release.
            earlier = self._uses[0].session
            is_ending = earlier and earlier.is_held and earlier.released_at is not None
            is_current = await use.wait_in(self._uses, deadline if is_ending else 0)
            if is_current and not session.is_lost:
                return session
            session.abandon()
            if not await use.wait_in(self._uses, deadline):
                break
            use.leave(self._uses)
        return None

    async def _obtain(self, use: _Use, deadline: float) -> Session | None:
        answer_by = max(deadline, monotonic() + ATTEMPT_SECONDS)
        waiters = self._waiters()
        waiters.join(use)
        if not await self._become_first(use, waiters, deadline):
            return None
        while True:
            if places := waiters.places:
                place = places[0]
                response = None
            else:
                waiters.reserve(use)
                place, response = await self._new_session(use, deadline)
                waiters.add(use, place)
                if waiters.places[:1] != [place]:
                    continue
            if not (response and response.succeeded):
                response = await self._check(place, max(answer_by, deadline_in(GIVE_UP_SECONDS)))
            waiters.unchecked_since = math.inf
            # The place's key and its predecessor, if any. Empty if the place's key is gone.
            keys = response.responses[-1].response_range.kvs if response.succeeded else []
            if len(keys) == 1 and waiters.take(use, place):
                return place
            if len(keys) > 1:
                predecessor = keys[1]
                if not await self._wait_for_deletion(
                    place, predecessor.key, response.header, deadline
                ):
                    return None
            if not keys or place.is_lost:
                place.abandon()
                if not waiters.places:
                    await self._pause_after_loss(place, answer_by)

    async def _become_first(self, use: _Use, waiters: _Waiters, deadline: float) -> bool:
        """Wait until `use` is the first of this client's waiters, and create missing places
        meanwhile. Return False at the deadline."""
        is_new = True
        while waiters.queue[0] is not use:
            if monotonic() < deadline and waiters.reserve(use):
                place, _ = await self._new_session(use, deadline)
                waiters.add(use, place)
            elif is_new:
                await self._check_cluster(deadline)
            elif not await use.turn.take(deadline):
                return False
            is_new = False
        return True

    def _waiters(self) -> _Waiters:
        name = self._prefix, self._value, self._ttl_seconds, self._client._endpoint
        return self._client.transport.shared(_Waiters, name)

    async def _check_cluster(self, deadline: float) -> None:
        """Raise `Unavailable` if the cluster doesn't respond.

        A waiter without a place sends no other request. Without this check, it would report during
        an outage that another client holds the lock."""
        if deadline == math.inf:
            return
        transport = self._client.transport
        waiters = self._waiters()
        began_at = monotonic()
        answer_by = max(deadline, began_at + ATTEMPT_SECONDS)

        async def check() -> None:
            if waiters.answered_at <= began_at:  # one response serves all tasks that wait for it
                await repeat(self._client, lambda c: c.revision(self._prefix), answer_by)
                waiters.answered_at = monotonic()

        await transport.semaphores.run(waiters, 1, check, answer_by)

    async def _begin(self, session: Session, answer_by: float) -> Any:
        """Grant the session's lease, and add its key to the lock's queue. Return the `TxnResponse`,
        or None if the lease has already ended."""
        await session.grant(answer_by)
        key = session.key = b"%s%x" % (self._prefix, session.id)
        put = Put(key, self._value, session.id)
        is_absent = Compare(key, "create", "=", 0)
        join = txn_request(Txn(guards=(is_absent,), then=(put, Get(key)), otherwise=(Get(key),)))
        join.success.add(request_range=self._newest_keys_request())
        try:
            response = await repeat(self._client, lambda c: c.write(_txn, join), answer_by)
        except CallFailed as failure:
            if failure.code is not Code.NOT_FOUND:
                raise
            session.end()
            return None
        index_of_get = 1 if response.succeeded else 0
        own_key = response.responses[index_of_get].response_range.kvs[0]
        session.revision = own_key.create_revision
        return response

    async def _check(self, place: Session, answer_by: float) -> Any:
        """Read the lock's queue up to `place`.

        On a slow link, every waiter may be cancelled before its response arrives. So after an
        interrupted read, the next read runs in a separate thread. A cancellation doesn't stop that
        thread, so the next waiter can use its response."""
        if place.is_being_checked and not place.check:
            until = deadline_in(ATTEMPT_SECONDS)
            place.check = in_thread(lambda: run(self._read_queue(place, until)))
        place.is_being_checked = True
        check = place.check
        if check and not await has_ended(check, answer_by):
            raise self._client.transport.unavailable()
        place.check = None
        if check and not check.exception():
            response = check.result()
        else:
            response = await self._read_queue(place, answer_by)
        place.is_being_checked = False
        return response

    async def _read_queue(self, place: Session, answer_by: float) -> Any:
        check = txn_request(Txn((place.guard,)))
        check.success.add(request_range=self._newest_keys_request(place.revision))
        return await repeat(self._client, lambda c: c.read(lock_check, check), answer_by)

    def _newest_keys_request(self, revision_max: int = 0) -> rpc.RangeRequest:
        """The request for the newest two keys of the queue: a waiter and its predecessor."""
        return rpc.RangeRequest(
            key=self._prefix,
            range_end=prefix_end(self._prefix),
            sort_order=rpc.RangeRequest.DESCEND,
            sort_target=rpc.RangeRequest.CREATE,
            max_create_revision=revision_max,
            limit=2,
        )

    async def _wait_for_deletion(
        self, session: Session, key: bytes, header: rpc.ResponseHeader, deadline: float
    ) -> bool:
        """Wait until the queue should be read again, because `key` may have been deleted or
        `session` may have ended. Return False at the deadline."""
        if monotonic() >= deadline:
            return False
        with closing(session.watch_deletion(key, header.revision, session.wakeups.put)):
            was_woken = await session.wakeups.take(min(deadline, deadline_in(RECHECK_SECONDS)))
        if was_woken is False:  # the watch has failed
            await sleep(RETRY_SECONDS)
        return was_woken is not None or monotonic() < deadline

    async def _proclaim(self, value: Text) -> None:
        put = Put(self._session.key, value, self.id)
        if not (await self._client.txn([self.guard], [put])).succeeded:
            self._report_loss(LOST)

    def _describe(self) -> str:
        return repr(self._prefix[:-1].decode(errors="backslashreplace"))

    def _report_loss(self, loss: str, error: BaseException | None = None) -> None:
        """Raise `LockLost`. If that would replace the block's own `error`, log a warning."""
        if error is None:
            raise LockLost(f"{self._describe()} {loss}")
        log.warning("The lock %s %s", self._describe(), loss)


class Lock(_LockBase, Lease):
    """A lock, used like a `Lease`. It isn't reentrant.

    If the lock isn't obtained in time, `with` raises TimeoutError, and `acquire` returns False. A
    waiter whose lease ends joins the queue again.

    If the lock was lost, `with` raises `LockLost` at the end of the block, and `release` returns
    False. They do the same if the cluster can't confirm within the client's timeout that the lock
    is still held."""


class AsyncLock(_LockBase, AsyncLease):
    """A `Lock` for `async with` and for coroutine functions."""


class Election(Lock):
    """A `Lock` whose holder, the leader, publishes a value for `leader` and `observe`."""

    def proclaim(self, value: Text) -> None:
        """Change the published value. Raises `LockLost` if the leadership was lost."""
        run(self._proclaim(value))


class AsyncElection(AsyncLock):
    """An `Election` for `async with` and for coroutine functions."""

    async def proclaim(self, value: Text) -> None:
        """Change the published value. Raises `LockLost` if the leadership was lost."""
        await self._proclaim(value)


def _caller() -> object:
    return threading.current_thread() if is_blocking.get() else asyncio.current_task()


def _txn(stubs: Any) -> Any:
    return stubs.kv.Txn


async def oldest_key(client: KeyCalls, name: Text) -> rpc.RangeResponse:
    return await client.range(to_bytes(name) + b"/", prefix=True, sort_by="create", limit=1)


class Leaders:
    """Follows an election. `current` is the leader's key, or None while there is no leader."""

    def __init__(self, client: KeyCalls, name: Text) -> None:
        self.current: KeyValue | None = None
        self._client = client
        self._name = to_bytes(name)
        self._watch: AsyncWatch | None = None

    async def advance(self) -> bool:
        """Wait until `current` has changed; the first call only reads it. Return False if the
        client is closed."""
        if self._watch is None:
            await self._follow(self._client)
            return True
        last = self.current
        while self.current == last:
            event = None
            with suppress(Compacted):
                event = await self._watch.get()
            if self._client.transport.is_closed:
                return False
            if last and event and event.type == Event.PUT:
                self.current = event.kv
            else:
                await repeat(self._client, self._follow)
        return True

    def close(self) -> None:
        if self._watch:
            self._watch.close()

    async def _follow(self, client: KeyCalls) -> None:
        """Read the leader and watch its key. Without a leader, watch for the first candidate."""
        response = await oldest_key(client, self._name)
        self.close()
        leader = self.current = response.kvs[0] if response.kvs else None
        key = leader.key if leader else self._name + b"/"
        start = response.header.revision + 1
        request = watch_request(key, b"", prefix=not leader, start_revision=start, prev_kv=False)
        self._watch = AsyncWatch(client, request)
        await self._watch.__aenter__()
