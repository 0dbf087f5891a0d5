"""Requests the Status of all members at once without waiting long for unresponsive ones.

The first request that a member doesn't answer takes the full timeout. Until the member answers
again, later requests wait for it no longer than UNRESPONSIVE_TIMEOUT_SECONDS; an answer that
arrives later still counts, so the member's row recovers soon after the member does.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import TimeoutError as StillSilent
from weakref import WeakKeyDictionary

from console.cluster_api.conversion import STATUS_SECONDS
from kvserver.client import CallFailed, Client, Endpoint, EndpointResult
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

UNRESPONSIVE_TIMEOUT_SECONDS = 0.3
LOOKS_AT_ONCE = 32
"""Number of silent members that are asked at the same time, over all connections."""


class MemberStatusPoller:
    """Thread-safe. The state belongs to a client and is dropped with it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pool = ThreadPoolExecutor(LOOKS_AT_ONCE, thread_name_prefix="silent")
        self._silent: WeakKeyDictionary[Client, dict[Endpoint, Future[EndpointResult] | None]] = (
            WeakKeyDictionary()
        )
        """Endpoints that are silent, each with the look that may end it."""

    def status(self, client: Client, endpoints: Sequence[Endpoint]) -> list[EndpointResult]:
        """The Status of each endpoint, in the same order."""
        began_at = time.monotonic()
        beside = self._begin(client, endpoints)
        others = [endpoint for endpoint in endpoints if endpoint not in beside]
        found = {answer.endpoint: answer for answer in _ask(client, others)}
        for endpoint, answer in found.items():
            self._note(client, endpoint, answer)
        for endpoint, look in beside.items():
            left = UNRESPONSIVE_TIMEOUT_SECONDS - (time.monotonic() - began_at)
            try:
                found[endpoint] = look.result(max(left, 0))
            except StillSilent:
                found[endpoint] = _still_silent(endpoint)
        return [found[endpoint] for endpoint in endpoints]

    def are_silent(self, client: Client, endpoints: Sequence[Endpoint]) -> bool:
        """Whether all members were silent at the last attempt."""
        with self._lock:
            return self._silent.get(client, {}).keys() >= set(endpoints)

    def note_silent(self, client: Client, endpoints: Sequence[Endpoint]) -> None:
        with self._lock:
            known = self._silent.setdefault(client, {})
            for endpoint in endpoints:
                known.setdefault(endpoint, None)

    def _begin(
        self, client: Client, endpoints: Sequence[Endpoint]
    ) -> dict[Endpoint, Future[EndpointResult]]:
        """Starts a request to each silent endpoint among these, unless there is one already."""
        begun: dict[Endpoint, Future[EndpointResult]] = {}
        with self._lock:
            known = self._silent.get(client, {})
            for endpoint in (one for one in endpoints if one in known):
                look = known[endpoint]
                if look is None or look.done():
                    look = known[endpoint] = self._pool.submit(self._look, client, endpoint)
                begun[endpoint] = look
        return begun

    def _look(self, client: Client, endpoint: Endpoint) -> EndpointResult:
        [answer] = _ask(client, [endpoint])
        self._note(client, endpoint, answer)
        return answer

    def _note(self, client: Client, endpoint: Endpoint, answer: EndpointResult) -> None:
        """A refused connection counts as an answer, because it costs no time."""
        code = answer.failure.code if answer.failure else None
        if code is Code.DEADLINE_EXCEEDED:
            self.note_silent(client, [endpoint])
        elif code is not Code.UNAVAILABLE:
            with self._lock:
                self._silent.get(client, {}).pop(endpoint, None)


def _ask(client: Client, endpoints: Sequence[Endpoint]) -> list[EndpointResult]:
    if not endpoints:
        return []
    return client.fan_out(
        endpoints, lambda stubs: stubs.maintenance.Status, rpc_pb2.StatusRequest(), STATUS_SECONDS
    )


def _still_silent(endpoint: Endpoint) -> EndpointResult:
    failure = CallFailed(Code.DEADLINE_EXCEEDED, "still silent", str(endpoint), was_sent=True)
    return EndpointResult(endpoint, None, failure, UNRESPONSIVE_TIMEOUT_SECONDS)


looks = MemberStatusPoller()
