"""Keeps a client's gRPC channels. Each channel is a `Stubs` object.

A client sends its calls to one member, the *current member*. The monitor (`monitor.py`) checks that
member with small requests, called *probes*. If they fail, the client *moves*: another member
becomes the current member.

A client has two channels to its current member, and one channel to each member that a caller has
named. Each event loop has separate channels, because `grpc.aio` can't share them."""

from __future__ import annotations

import threading
from dataclasses import replace
from enum import Enum, auto

from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.errors import CallFailed, client_closed, is_member_at_fault
from kvserver.client.stubs import Loop, Stubs
from kvserver.client.waiting import monotonic

REPLACE_SECONDS = 0.5
"""The minimum age of a failed channel before it is replaced."""
UNUSABLE_AFTER_FORK = (
    "the client can't be used in this child process, because gRPC could hang or crash. "
    "At the fork, the parent had an open watch or AsyncClient, held a lease or lock, or was in a "
    "call: end them before the fork, or start the child with `spawn`"
)


class CurrentChannel(Enum):
    """The channels to the current member. There are two, so that a large response doesn't delay
    probes and lease renewals."""

    READS = auto()
    """For reads and watches. A move to another member cancels them."""
    CONTROL = auto()
    """For probes, lease renewals, lock checks, sign-ins and writes. A move doesn't cancel them."""


Route = CurrentChannel | Endpoint | Stubs
"""Where to send a call: to the current member, to a named member, or through a given channel."""


class Channels:
    """Opens channels on demand, and closes those that are no longer used. Thread-safe.

    After a call has failed, later calls get a new channel. The old channel might keep failing: gRPC
    caches a host name's address for 30 seconds, and a load balancer may have chosen a bad member.
    The channel that the monitor probes is an exception: it stays until the client moves."""

    def __init__(self, config: ClientConfig, *, is_usable: bool) -> None:
        self.config = config
        self.endpoint = config.endpoints[0]
        """The current member."""
        self.moves = 0
        """How often the client has moved to another member or has reconnected."""
        self.is_closed = False
        self.opened: set[Stubs] = set()
        self._is_usable = is_usable
        self._routes: dict[tuple[Route, Loop], Stubs] = {}
        # The lock is reentrant, because a finalizer may use it in a thread that already holds it.
        self._lock = threading.RLock()

    def require_open(self) -> None:
        """Raise `CallFailed` if the client is closed, and RuntimeError after an unsafe fork."""
        if self.is_closed:
            raise client_closed(str(self.endpoint))
        if not self._is_usable:
            raise RuntimeError(UNUSABLE_AFTER_FORK)

    def take(self, route: Route, loop: Loop = None) -> Stubs:
        """Return the channel for one call. The caller must `release` the channel afterwards.

        `loop` is None for a call without asyncio. Raises the errors of `require_open`."""
        with self._lock:
            if isinstance(route, Stubs):
                route.calls += 1
                return route
            stubs = self._routes.get((route, loop))
            if stubs and stubs.has_failed and monotonic() >= stubs.opened_at + REPLACE_SECONDS:
                stubs = None
            if stubs:
                stubs.calls += 1
                return stubs
            stubs = self.take_new(route if isinstance(route, Endpoint) else self.endpoint, loop)
            stubs.is_for_reads = route is CurrentChannel.READS
            self._routes[route, loop] = stubs
            self._close_unused()
            return stubs

    def current(self) -> list[Stubs]:
        """Return the open channels to the current member, for all event loops."""
        with self._lock:
            routes = self._routes.items()
            return [stubs for (route, _), stubs in routes if isinstance(route, CurrentChannel)]

    def take_new(self, endpoint: Endpoint, loop: Loop = None) -> Stubs:
        """Like `take`, but open a channel that no other call uses."""
        with self._lock:
            self.require_open()
            stubs = Stubs(endpoint, self.config, loop)
            stubs.calls += 1
            self.opened.add(stubs)
            return stubs

    def release(self, stubs: Stubs, failure: CallFailed | None = None) -> None:
        """Record that a call on this channel has ended. `failure` is the call's error, if any."""
        with self._lock:
            stubs.calls -= 1
            if stubs is not self._routes.get((CurrentChannel.CONTROL, None)):
                stubs.has_failed = failure is not None and is_member_at_fault(failure)
            if stubs not in self._routes.values():
                self._close_unused()

    def retire(self, stubs: Stubs) -> None:
        """Give later calls a new channel, and close this one when its calls have ended."""
        with self._lock:
            self._routes = {key: other for key, other in self._routes.items() if other is not stubs}
            self._close_unused()

    def move(self, control: Stubs) -> None:
        """Move to the member that the channel `control` is connected to. Do nothing if the channel
        is closed, or if its endpoint is no longer configured."""
        with self._lock:
            if control.endpoint in self.config.endpoints and not control.is_closed:
                self._switch_to(control.endpoint)
                self._routes[CurrentChannel.CONTROL, None] = control

    def use_endpoints(self, endpoints: tuple[Endpoint, ...]) -> None:
        with self._lock:
            self.config = replace(self.config, endpoints=endpoints)
            if self.endpoint not in endpoints:
                self._switch_to(endpoints[0])

    def restart_reads(self) -> None:
        """Cancel the reads and watches at the current member, so that they are sent again."""
        with self._lock:
            self._forget(CurrentChannel.READS)
            for stubs in [*self.opened]:
                if stubs.is_for_reads:
                    self._close(stubs)

    def remove_all(self) -> set[Stubs]:
        """Forget all channels and return them. The caller closes them."""
        with self._lock:
            opened = self.opened
            self._routes = {}
            self.opened = set()
            return opened

    def _switch_to(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.moves += 1
        self._forget(CurrentChannel.CONTROL)
        self.restart_reads()
        self._close_unused()

    def _forget(self, route: CurrentChannel) -> None:
        self._routes = {key: stubs for key, stubs in self._routes.items() if key[0] is not route}

    def _close_unused(self) -> None:
        for route, loop in [*self._routes]:
            if loop and loop.is_closed():
                del self._routes[route, loop]
        for stubs in self.opened.difference(self._routes.values()):
            if not stubs.calls:
                self._close(stubs)

    def _close(self, stubs: Stubs) -> None:
        self.opened.discard(stubs)
        stubs.close_soon()
