"""Sends one read to several members until one answers.

The next endpoint is tried when the previous ones have failed or haven't answered within
`hedge_seconds`. After the last one, they get further copies in turn, each after the next of
`pauses`, for as long as a call is unanswered. The first response wins.

A member that doesn't answer first gets a reachability check (a probe). If that succeeds, the member
may be sending a large response, with which copies of the read would compete. The next copy is then
sent only after a pause. It is needed because an etcd 3.4 follower never answers a read during which
its leader stopped."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import cycle
from typing import Any

import grpc

from kvserver.client.config import Endpoint
from kvserver.client.errors import CallFailed, is_member_at_fault
from kvserver.client.waiting import Inbox, monotonic, run

StartCall = Callable[[Endpoint], Any]
"""A function that starts a call to an endpoint and returns its `grpc.Future`."""

RETRY_SECONDS = 2.0
NEVER = float("inf")
GRACE_SECONDS = 0.2
"""The last wait after the deadline, for a response that has arrived or a more telling error."""


@dataclass(slots=True)
class _Attempt:
    endpoint: Endpoint
    probe_at: float
    """The time at which a member that hasn't answered the read gets a reachability check."""


class HedgedRead:
    """One read that is sent to several endpoints. Take results in one thread, and close it at the
    first usable one. `probe` starts a reachability check. If that fails, the read on that member is
    cancelled, unless `is_patient` is set: on a slow link the check can be late too. Only the
    first call may begin after the `deadline`."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        start_call: StartCall,
        *,
        hedge_seconds: float,
        probe: StartCall | None = None,
        pauses: Iterable[float] = (),
        is_patient: bool = False,
        deadline: float = NEVER,
    ) -> None:
        self._is_patient, self._deadline = is_patient, max(deadline, monotonic())
        self._has_begun = False
        self._start_call = start_call
        self._probe = probe
        self._hedge_seconds = hedge_seconds
        self._pauses = iter(pauses)
        self._waiting = deque(endpoints)
        self._turns = cycle(endpoints)
        self._retries: dict[Endpoint, float] = {}
        self._optional: set[Endpoint] = set()
        self._running: dict[Any, _Attempt] = {}
        self._probes: dict[Any, Any] = {}
        """The running reachability checks, each with the unanswered read that caused it."""
        self._ended = Inbox[Any]()
        self._next_at = monotonic()

    async def next(self) -> tuple[Endpoint, Any] | None:
        """Return the next (endpoint, finished call), or None when all have finished or the time is
        up. A failed reachability check takes the place of its member's read."""
        while self._waiting or self._running or self._retries.keys() - self._optional:
            if self._has_begun and monotonic() >= self._deadline:
                ended = self._running and await self._ended.take(monotonic() + GRACE_SECONDS)
                if not ended:
                    break
            else:
                self._has_begun = True
                self._start_due_calls()
                ended = await self._ended.take(self._next_event_at())
            if outcome := self._outcome(ended):
                return outcome
        return None

    def close(self) -> None:
        """Cancel the remaining calls."""
        for call in (*self._running, *self._probes):
            call.cancel()

    def __iter__(self) -> Iterator[tuple[Endpoint, Any]]:
        with closing(self):
            yield from iter(lambda: run(self.next()), None)

    def retry(self, endpoint: Endpoint, seconds: float, *, is_optional: bool = False) -> None:
        """Schedule the read to be sent to `endpoint` again in `seconds`, after a temporary error.
        With `is_optional`, that happens only if another member's answer is still awaited."""
        self._retries[endpoint] = monotonic() + seconds
        (self._optional.add if is_optional else self._optional.discard)(endpoint)

    def _start_due_calls(self) -> None:
        now = monotonic()
        if now >= self._next_at or (self._waiting and not self._running):
            endpoint = self._waiting.popleft() if self._waiting else next(self._turns)
            hedge_seconds = self._hedge_seconds * (2 if self._probe else 1)
            self._next_at = now + (hedge_seconds if self._waiting else next(self._pauses, NEVER))
            self._start(_Attempt(endpoint, now + self._hedge_seconds))
        for endpoint in [endpoint for endpoint, at in self._retries.items() if now >= at]:
            del self._retries[endpoint]
            self._start(_Attempt(endpoint, NEVER))
        if self._probe is None:
            return
        for call, attempt in self._running.items():
            if now >= attempt.probe_at:
                attempt.probe_at = NEVER
                probe = self._probe(attempt.endpoint)
                self._probes[probe] = call
                probe.add_done_callback(self._ended.put)

    def _start(self, attempt: _Attempt) -> None:
        call = self._start_call(attempt.endpoint)
        self._running[call] = attempt
        call.add_done_callback(self._ended.put)

    def _outcome(self, ended: Any) -> tuple[Endpoint, Any] | None:
        if ended in self._running:
            if self._waiting and self._running[ended].endpoint not in self._optional:
                self._next_at = monotonic()  # if the result is unusable, try the next endpoint
            return self._running.pop(ended).endpoint, ended
        call = self._probes.pop(ended, None)
        if call not in self._running:
            return None
        if ended.cancelled() or probe_succeeded(ended):
            if not ended.cancelled() and not ended.exception() and not ended.result().leader:
                self.retry(self._running[call].endpoint, RETRY_SECONDS)  # it has nothing to send
            elif self._waiting:
                self._next_at = monotonic() + next(self._pauses, NEVER)
            return None
        if self._is_patient:
            return None
        call.cancel()
        if self._waiting:
            self._next_at = monotonic()
        return self._running.pop(call).endpoint, ended

    def _next_event_at(self) -> float:
        """Return the time at which the next call or probe is due."""
        due = [self._deadline, self._next_at, *self._retries.values()]
        if self._probe is not None:
            due += [attempt.probe_at for attempt in self._running.values()]
        return min(due)


def probe_succeeded(probe: Any) -> bool:
    """Wait for the call `probe`, which checks that a member is reachable. Return True if the member
    responded, even with an error."""
    return not ((failure := failure_of(probe)) and is_member_at_fault(failure))


def failure_of(call: Any, endpoint: Endpoint | str = "") -> CallFailed | None:
    """Wait for a read, and return its error if it has one."""
    try:
        call.result()
    except grpc.RpcError as error:
        return CallFailed.from_rpc(error, str(endpoint), is_write=False)
    return None
